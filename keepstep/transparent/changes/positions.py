"""Finds the positions in the data that a snapshot holds, and the objects that give them their meaning."""

from __future__ import annotations

import re
import sys
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from types import FunctionType
from typing import Any

from keepstep.transparent.changes.report import SettingChange, plain_value
from keepstep.transparent.changes.storages import is_module_dict
from keepstep.transparent.changes.usage import is_script_code, mentioned_names
from keepstep.transparent.changes.versions import (
    ABSENT,
    HeapVersions,
    NodeVersions,
    generator_code,
    is_loader_state,
    name_of,
    node_of,
)
from keepstep.transparent.snapshot.images.fields import (
    STATE_LABEL,
    BoxChildren,
    CodeSource,
    GeneratorChildren,
    ImportLocation,
    ReducedChildren,
    RuleChildren,
    argument_label,
)
from keepstep.transparent.snapshot.images.image import Image
from keepstep.transparent.snapshot.images.nodes import HeapNode, edges, links
from keepstep.transparent.snapshot.images.pages import unpack
from keepstep.transparent.snapshot.modules import find, is_user_class

#: The label of what a pickled iterator iterates over.
ITERABLE = argument_label(0)
#: The label of the position in each kind of pickled iterator.
POSITIONS = {
    "iterator": STATE_LABEL,
    "builtins.enumerate": argument_label(1),
    "itertools.count": argument_label(0),
}

_READING_METHOD = re.compile(r"__(iter|next|getitem|call)__|next_batch")
_LIBRARY_STREAM = re.compile(r"keepstep\.transparent\.integrations\..*(Stream|Reader|Batches)$")


def attribute(image: Image, child: Any, name: str) -> Any:
    """Return an attribute of an object, or an item of a dict, as a child. ABSENT if there is none."""
    if (node := node_of(image, child)) is None:
        return ABSENT
    children = edges(node, image.table)
    if ("key", name) in children:
        return children["key", name]
    return attribute(image, children.get(("attributes",)), name)


def reachable(image: Image, roots: Iterable[Any], excluded: Collection[Any] = ()) -> dict[int, str | None]:
    """Return the nodes that `roots` lead to, each with the last name on its path.

    Paths end at the children in `excluded`, and at models, optimizers, loaders, classes and modules.
    """
    found: dict[int, str | None] = {}
    pending: list[tuple[Any, str | None]] = [(root, None) for root in roots]
    while pending:
        child, name = pending.pop()
        if (node := node_of(image, child)) is None or child[0] in found or child in excluded:
            continue
        found[child[0]] = name
        if not _ends_path(node):
            for label, inner in edges(node, image.table).items():
                pending.append((inner, name_of(label) or name))
    return found


def _ends_path(node: HeapNode) -> bool:
    if node.kind in ("class", "variables") or is_module_dict(node) or is_loader_state(node):
        return True
    return node.name == "builtins.dict" and (
        "param_groups" in node.children or "_dataset_kind" in node.children
    )


def _class_of(image: Image, node: HeapNode) -> type | None:
    declared = node_of(image, BoxChildren.of(node).cls) if node.kind == "box" else None
    if declared is None or declared.kind not in ("class", "named"):
        return None
    location = ImportLocation.of(declared)
    found = find(location.module, location.qualname)
    return found if isinstance(found, type) else None


class ReaderInputs:
    """The values that a sampler, a stream or a generator depends on.

    It may hold the script's whole configuration, of which only the names in its code count.
    """

    def __init__(self, image: Image, root: Any, excluded: Collection[Any] = ()) -> None:
        self._held = reachable(image, [root], excluded)
        self._readers: set[int] = set()
        self._names: set[str] = set()
        self._script_names: set[str] = set()
        classes: dict[type, list[int]] = {}
        for key in self._held:
            node = image.table[key]
            if (source := CodeSource.of(node)) and (code := node_of(image, source.code)):
                self._readers.add(key)
                self._add_code(unpack(code.meta), getattr(sys.modules.get(source.module), "__dict__", {}))
            elif (cls := _class_of(image, node)) is not None:
                classes.setdefault(cls, []).append(key)
        self._readers.update(root if type(root) is list else ())
        for cls, keys in classes.items():
            members = [item for base in cls.__mro__ for item in vars(base).items()]
            if not hasattr(cls, "keys") and any(_READING_METHOD.fullmatch(name) for name, _ in members):
                self._readers.update(keys)
                for _, method in members:
                    if type(method) is FunctionType:
                        self._add_code(method.__code__, method.__globals__)

    def _add_code(self, code: Any, namespace: dict[str, Any]) -> None:
        names = mentioned_names(code, namespace)
        self._names |= names
        if is_script_code(code):
            self._script_names |= names

    def include(self, change: SettingChange) -> bool:
        """Return whether the reader holds the changed value, or reads it from a global variable."""
        if change.holder.saved in self._held:
            if any(step.saved in self._readers for step in change.holder.trail()):
                return True
            if change.name in self._names:
                return True
            if not change.is_named:
                name = self._held[change.holder.saved]
                return name is None or name in self._names
        root, *labels = change.labels()
        return bool(labels) and "()" not in root and {labels[0], change.name} <= self._script_names


@dataclass(frozen=True, slots=True)
class RunningLoader:
    """An iterator of a DataLoader. `state` is the dict of its attributes, and `stream` is None for indexed data."""

    state: NodeVersions
    sampler: ReaderInputs
    stream: ReaderInputs | None


def running_loaders(versions: HeapVersions) -> Iterator[RunningLoader]:
    """Yield the iterators of DataLoaders, except those that only keep persistent workers alive."""
    saved = versions.saved
    references = Counter(key for node in saved.table.values() for key in links(node))
    for found in versions.common.values():
        if not is_loader_state(saved.table[found.saved]) or found.parent is None:
            continue
        state = [found.saved]
        if (
            attribute(saved, state, "_persistent_workers") is True
            and references[found.parent.saved] == 1
            and found.parent.label == ("key", "_iterator")
        ):
            continue
        dataset = attribute(saved, state, "_dataset")
        sampler = ReaderInputs(saved, attribute(saved, state, "_index_sampler"), [dataset])
        is_stream = attribute(saved, state, "_dataset_kind") == 1
        yield RunningLoader(found, sampler, ReaderInputs(saved, dataset) if is_stream else None)


def epoch_samples(image: Image, state: int) -> int | None:
    """Return the length of the epoch that a DataLoader's iterator has begun, if its sampler tells."""
    roots = [attribute(image, [state], name) for name in ("_sampler_iter", "_index_sampler")]
    lengths = []
    for key in reachable(image, roots, [attribute(image, [state], "_dataset")]):
        node = image.table[key]
        if node.kind == "generator" and node.name == "RandomSampler.__iter__":
            names = generator_code(image, node).co_varnames
            lengths.append(dict(zip(names, GeneratorChildren.of(node).values, strict=False)).get("n"))
        elif node.name == "iterator":
            iterable = ReducedChildren.of(node).iterable
            if (items := node_of(image, iterable)) is None:
                continue
            indices = plain_value(image, iterable)
            if type(indices) is range:
                lengths.append(indices.stop)
            elif items.kind == "box":
                lengths.append(len(BoxChildren.of(items).contents))
        elif node.name == "builtins.dict":
            lengths.append(attribute(image, [key], "num_samples"))
    return max((length for length in lengths if type(length) is int), default=None)


def library_streams(image: Image) -> list[ReaderInputs]:
    """Return the running streams of data libraries."""
    return [
        ReaderInputs(image, [key])
        for key, node in image.table.items()
        if node.kind == "rule" and _LIBRARY_STREAM.match(node.name)
    ]


def script_readers(versions: HeapVersions) -> Iterator[ReaderInputs]:
    """Yield the script's own suspended generators and iterators."""
    saved = versions.saved
    for found in versions.common.values():
        node = saved.table[found.saved]
        # A context manager holds its generator as `gen`, and that reads no data.
        if node.kind == "generator" and node.meta and found.label != ("key", "gen"):
            if is_script_code(generator_code(saved, node)):
                yield ReaderInputs(saved, [found.saved])
        elif (
            (cls := _class_of(saved, node)) is not None
            and is_user_class(cls)
            and (hasattr(cls, "__next__") or hasattr(cls, "next_batch"))
        ):
            yield ReaderInputs(saved, [found.saved])


def files_being_read(image: Image) -> set[str]:
    """Return the names of the files that are open for reading only."""
    states = (
        RuleChildren.of(node).state
        for node in image.table.values()
        if node.kind == "rule" and node.name == "_io.FileIO"
    )
    return {
        state[0] for state in states if type(state) is tuple and type(state[0]) is str and state[1] == "rb"
    }
