"""The three versions of the heap in a merge, and which of their objects correspond."""

from __future__ import annotations

import functools
import re
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from types import CodeType
from typing import Any

from keepstep.transparent.changes.relocation import OUTDATED
from keepstep.transparent.changes.storages import StorageVersions, storage_of
from keepstep.transparent.external import placeholders
from keepstep.transparent.snapshot.images.comparison import ADOPTED, alike, essence_of, format_path
from keepstep.transparent.snapshot.images.fields import (
    ArrayMeta,
    BoxMeta,
    GeneratorChildren,
    generator_value_index,
)
from keepstep.transparent.snapshot.images.image import Image
from keepstep.transparent.snapshot.images.nodes import BOXES, HeapNode, edges, has_address, is_member
from keepstep.transparent.snapshot.images.pages import pack, unpack
from keepstep.transparent.snapshot.large_data.addresses import OBJECT_ADDRESSES
from keepstep.transparent.snapshot.large_data.pools import loads

#: Stands for a child that a node does not have.
ABSENT: Any = object()

#: What the iterator of a DataLoader shares with the loader. Its other attributes are the running epoch.
LOADER_INPUTS = (("key", "_dataset"), ("key", "_index_sampler"))

_IMMUTABLE_KINDS = ("code", "marker", "named", "pool", "single", "value")
# These stay as saved: random number generators, displays and machinery.
_NEVER_MERGED = re.compile(
    r"keepstep\.|rich\.|numpy\.random\.|random\.|torch\._C\.Generator|torch\.utils\.hooks\."
)


@dataclass(frozen=True, slots=True)
class NodeVersions:
    """The keys of one object in the three images. `label` leads to it from `parent`, on a shortest path."""

    saved: int
    first: int
    new: int
    parent: NodeVersions | None = None
    label: Any = None

    def labels(self) -> list[Any]:
        """Return the labels from the root to this object."""
        return [step.label for step in self.trail()[1:]]

    def trail(self) -> list[NodeVersions]:
        steps = [self]
        while (parent := steps[-1].parent) is not None:
            steps.append(parent)
        return steps[::-1]


def node_of(image: Image, child: Any) -> HeapNode | None:
    """Return the node that a child refers to, or None for a plain value."""
    return image.table[child[0]] if type(child) is list else None


def name_of(label: Any) -> str | None:
    """Return the variable, attribute or key that a label names."""
    name = label[1] if type(label) is tuple and label[0] == "key" else label
    # OmegaConf wraps each value in an object that holds it as `_val`.
    return name if type(name) is str and name != "_val" else None


def is_script_root(label: str) -> bool:
    """Return whether a root holds the variables of a module, frame or thread, and not the process's state."""
    return not label.startswith(("<", ADOPTED)) or "()" in label


class HeapVersions:
    """The heap at the checkpoint (`saved`), and at the first commit point of the old (`first`) and the new run.

    Attributes:
        common: The objects that all three have, by their key in `saved`, nearest to the root first.
        saved_keys: The key in `saved` of each of them, by its key in `new`.
    """

    def __init__(self, saved: Image, first: Image, new: Image, storages: StorageVersions) -> None:
        self.saved, self.first, self.new, self.storages = saved, first, new, storages
        self._new_keys = self._match_setups()
        self.common = self._match_saved()
        ordered = sorted(self.common.values(), key=self.is_from_setup, reverse=True)
        self.saved_keys = {found.new: found.saved for found in reversed(ordered)}

    @functools.cached_property
    def counters(self) -> set[str]:
        """The names of the whole numbers that training has changed."""
        names = set()
        for found in self.common.values():
            old = edges(self.first.table[found.first], self.first.table)
            node = self.saved.table[found.saved]
            for label, child in edges(node, self.saved.table).items():
                if type(child) is int and child != old.get(label):
                    names.add(variable_name(self.saved, node, found.label if node.kind == "cell" else label))
        return {name for name in names if name is not None}

    def is_from_setup(self, found: NodeVersions) -> bool:
        """Return whether the saved object is that of the first commit point, and not a later one in its place."""
        return self.saved.table[found.saved].born <= self.first.header.number

    def path(self, found: NodeVersions, label: Any = None) -> str:
        """Return the path of an object, or of its child `label`."""
        nodes = [self.saved.table[step.saved] for step in found.trail()]
        labels = [*found.labels(), *([] if label is None else [label])]
        return format_path(list(zip(nodes, labels, strict=False)))

    def is_same_in_new(self, first: Any, new: Any) -> bool:
        """Return whether a child in `first` is the same object as one in `new`, or an equal value."""

        def by_identity(left: int, right: int) -> bool | None:
            node = self.first.table[left]
            if self._new_keys.get(left) == right or (
                is_never_merged(node) and alike(node, self.new.table[right])
            ):
                return True
            if node.name.endswith("DataLoaderIter") and self.new.table[right].name.endswith("DataLoaderIter"):
                return alike(node, self.new.table[right])
            return False if left in self._new_keys and _is_mutable(node) else None

        return _is_equal(self.first, first, self.new, new, by_identity)

    def is_unchanged(self, saved: Any, first: Any) -> bool:
        """Return whether the old run has left a child alone. Objects in `common` are merged separately."""

        def by_identity(left: int, right: int) -> bool | None:
            if left in self.common:
                return self.common[left].first == right
            if (storage := storage_of(self.saved.table[left])) is not None:
                return self.storages.is_constant(storage, storage_of(self.first.table[right]))
            return None

        return _is_equal(self.saved, saved, self.first, first, by_identity)

    def has_trained_contents(self, key: int) -> bool:
        """Return whether the old run has changed anything that the object at `key` in `new` leads to."""
        if key not in self.saved_keys:
            return False
        found = self.common[self.saved_keys[key]]
        if (storage := storage_of(self.saved.table[found.saved])) is not None:
            return not self.storages.is_constant(storage, storage_of(self.first.table[found.first]))
        return not _is_equal(self.saved, [found.saved], self.first, [found.first], lambda left, right: None)

    def _match_setups(self) -> dict[int, int]:
        """Match `first` and `new` by path. Both runs are at the same place."""
        matched = {self.first.header.root: self.new.header.root}
        taken, queue = {self.new.header.root}, deque(matched.items())
        while queue:
            left, right = queue.popleft()
            for _, ours, theirs in _common_links(self.first, left, self.new, right):
                old, new = self.first.table[ours], self.new.table[theirs] if theirs else None
                if ours in matched or theirs is None or new is None or theirs in taken:
                    continue
                is_successor = old.name.endswith(OUTDATED) and old.kind == new.kind == "function"
                if is_successor or alike(old, new):
                    matched[ours] = theirs
                    taken.add(theirs)
                    queue += [] if is_successor else [(ours, theirs)]
        return matched

    def _match_saved(self) -> dict[int, NodeVersions]:
        """Match `saved` and `first`, by origin if possible: a loop variable leads to another object by now."""
        saved, first = self.saved, self.first
        by_origin = {origin: key for key, origin in first.origins.items()}
        root = NodeVersions(saved.header.root, first.header.root, self.new.header.root)
        common, queue = {root.saved: root}, deque([root])
        while queue:
            parent = queue.popleft()
            # The parts of a pickled object are made for each capture, so their origins mean nothing.
            has_origins = saved.table[parent.saved].kind != "reduced"
            for label, ours, by_path in _common_links(saved, parent.saved, first, parent.first):
                node = saved.table[ours]
                origin = saved.origins.get(ours, b"") if has_origins and _is_mutable(node) else b""
                theirs = by_origin.get(origin, by_path)
                if ours not in common and theirs in self._new_keys and alike(node, first.table[theirs]):
                    common[ours] = NodeVersions(ours, theirs, self._new_keys[theirs], parent, label)
                    queue.append(common[ours])
        return common


def generator_code(image: Image, node: HeapNode) -> CodeType:
    """Return the code of a suspended generator."""
    [key] = GeneratorChildren.of(node).code
    return unpack(image.table[key].meta)


def variable_name(image: Image, node: HeapNode, label: Any) -> str | None:
    """Like `name_of`, but also for the slots of a generator, which follow its code."""
    if node.kind != "generator":
        return name_of(label)
    names = generator_code(image, node).co_varnames
    index = generator_value_index(label)
    return names[index] if index is not None and index < len(names) else None


def is_loader_state(node: HeapNode) -> bool:
    """Return whether a node holds the attributes of a DataLoader's iterator."""
    return node.name == "builtins.dict" and "_sampler_iter" in node.children and "_dataset" in node.children


def is_never_merged(node: HeapNode) -> bool:
    """Return whether an object keeps its saved state, whatever the new run has built."""
    is_placeholder = node.name.startswith(tuple(placeholders.type_prefixes))
    return node.kind != "named" and (is_placeholder or bool(_NEVER_MERGED.match(node.name)))


def is_opaque(node: HeapNode) -> bool:
    """Return whether an object's state is a library's to interpret, so that parts of it cannot be replaced."""
    return node.kind == "rule" and node.name != "functools._lru_cache_wrapper"


def _is_mutable(node: HeapNode) -> bool:
    return node.kind in BOXES and BoxMeta.of(node).base not in ("tuple", "frozenset")


def _common_links(left: Image, ours: int, right: Image, theirs: int) -> list[tuple[Any, int, int | None]]:
    """Return (label, key, key under that label in `right`) for each mutable child of a node in `left`."""
    node = left.table[ours]
    if is_opaque(node) or is_never_merged(node):
        return []
    others = edges(right.table[theirs], right.table)
    children = edges(node, left.table)
    if is_loader_state(node):
        children = {label: children.get(label) for label in LOADER_INPUTS}
    return [
        (label, child[0], other[0] if type(other := others.get(label)) is list else None)
        for label, child in children.items()
        if type(child) is list and left.table[child[0]].kind not in _IMMUTABLE_KINDS
        if (is_script_root(label) if ours == left.header.root else not is_member(label))
    ]


def has_same_meta(ours: HeapNode, theirs: HeapNode) -> bool:
    """Compare two nodes without their children, and without the contents of storages."""
    if (ours.kind, ours.name) != (theirs.kind, theirs.name):
        return False
    if ours.kind in ("code", "value") and ours.meta != theirs.meta:
        decode: Any = unpack if ours.kind == "code" else loads
        return (decode(ours.meta) == decode(theirs.meta)) is True
    if storage_of(ours) is not None:
        if ours.kind == "storage":
            return True
        return ArrayMeta.of(ours).with_storage(None) == ArrayMeta.of(theirs).with_storage(None)
    return pack(essence_of(ours)) == pack(essence_of(theirs))


def _is_equal(
    left: Image, ours: Any, right: Image, theirs: Any, by_identity: Callable[[int, int], bool | None]
) -> bool:
    """Compare two children, and all that they lead to. `by_identity` may decide for a pair of keys."""
    pending, seen = [(ours, theirs)], set()
    while pending:
        ours, theirs = pending.pop()
        one, other = node_of(left, ours), node_of(right, theirs)
        if one is None or other is None:
            if one is not other or not _is_equal_value(ours, left, theirs, right):
                return False
        elif (pair := (ours[0], theirs[0])) not in seen:
            seen.add(pair)
            if (verdict := by_identity(*pair)) is False:
                return False
            if verdict:
                continue
            own, others = edges(one, left.table), edges(other, right.table)
            if not has_same_meta(one, other) or own.keys() != others.keys():
                return False
            pending += [(child, others[label]) for label, child in own.items() if not is_member(label)]
    return True


def _is_equal_value(ours: Any, left: Image, theirs: Any, right: Image) -> bool:
    if ours is ABSENT or theirs is ABSENT:
        return ours is theirs
    return pack(ours) == pack(theirs) or (_is_address(ours, left) and _is_address(theirs, right))


def _is_address(value: Any, image: Image) -> bool:
    return has_address(value, image.table) or (type(value) is int and value in OBJECT_ADDRESSES)
