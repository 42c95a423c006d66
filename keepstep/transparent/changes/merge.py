"""The three-way merge of a snapshot. It proposes the new run's value for each that the old run never changed.

`review.py` decides which of these changes stand.
"""

from __future__ import annotations

import dataclasses
import math
import os
import time
from collections.abc import Collection
from pathlib import PurePath
from typing import Any

from keepstep.transparent.changes.positions import ITERABLE, POSITIONS
from keepstep.transparent.changes.relocation import OUTDATED
from keepstep.transparent.changes.report import (
    ChangeKind,
    ChangeReport,
    Place,
    SettingChange,
    describe,
    is_definition,
    plain_value,
    readable,
    shown,
)
from keepstep.transparent.changes.storages import (
    is_module_dict,
    is_trained,
    model_tensors,
    shape_of,
    storage_of,
)
from keepstep.transparent.changes.versions import (
    ABSENT,
    HeapVersions,
    NodeVersions,
    has_same_meta,
    is_loader_state,
    is_never_merged,
    is_opaque,
    is_script_root,
    name_of,
    node_of,
    variable_name,
)
from keepstep.transparent.external import placeholders
from keepstep.transparent.process import clocks
from keepstep.transparent.snapshot.images.comparison import paths
from keepstep.transparent.snapshot.images.fields import GENERATOR_CODE_LABEL, BoxChildren, BoxMeta, only_child
from keepstep.transparent.snapshot.images.image import Image, without_roots
from keepstep.transparent.snapshot.images.memory_map import BlockIndex, MemoryMap
from keepstep.transparent.snapshot.images.nodes import (
    MAPPINGS,
    SCOPES,
    HeapNode,
    edges,
    is_address,
    is_inline,
    is_member,
    links,
    with_edges,
)
from keepstep.transparent.snapshot.large_data.pools import dumps

_PARAMS, _RATE, _INITIAL_RATE = ("key", "params"), ("key", "lr"), ("key", "initial_lr")
_MIN_LISTED_TIME_S = 1e9  # a reading of the monotonic clock could be any number
_MAX_SETUP_S = 6 * 3600

Children = dict[Any, Any]  # by label


class HeapMerge:
    """One merge. Call `run`, and then `image`.

    Args:
        precedents: None at the script's first commit point. At a later one, the warm-up has computed with untrained
            weights. A float is then only taken if it has changed by the same factor as one of these (old, new) pairs.
        skipped: The places that keep their saved values in any case.

    Attributes:
        report: What is kept or refused.
        changes: What has taken a new value.
        old_groups: The saved values that were replaced in each parameter group, by its `id()` in this process.
    """

    def __init__(
        self,
        versions: HeapVersions,
        precedents: set[tuple[float, float]] | None,
        skipped: Collection[Place] = (),
    ) -> None:
        self.report = ChangeReport()
        self.changes: dict[Place, SettingChange] = {}
        self._skipped = skipped
        self.old_groups: dict[int, dict[str, Any]] = {}
        self._versions, self._precedents = versions, precedents
        self._saved, self._first, self._new = versions.saved, versions.first, versions.new
        self._table = dict(versions.saved.table)
        self._model = model_tensors(versions.saved.table)
        self._model_shapes = {shape_of(self._table[key]) for key in self._model} - {None}
        self._keys = dict(versions.saved_keys)  # in the result, by the key in the new run's image

    def run(self) -> None:
        """Merge all objects."""
        self._versions.storages.forget_adopted()
        for found in self._versions.common.values():
            self._merge_node(found)
        for path in paths(
            self._new.header.root, self._new.table.__getitem__, self._outdated_views()
        ).values():
            self.report.keep(path, "a copy that no longer follows the memory that it views", is_notable=True)

    def set_scheduled(self, holder: NodeVersions, name: str, saved: Any, value: Any) -> None:
        """Overrule the merge of an item that a scheduler computes, in a parameter group or in its own attributes."""
        label, node = ("key", name), self._table[holder.saved]
        path = self._versions.path(holder, label)
        children = edges(node, self._table)
        children[label] = edges(self._saved.table[holder.saved], self._saved.table)[label]
        old = node_of(self._saved, children[label])
        self.changes.pop((holder.saved, label), None)
        self.report.kept = [text for text in self.report.kept if not text.startswith(f"{readable(path)} ")]
        if type(value) is list and old is not None:
            items = [*BoxChildren.of(old).head, *map(self._stored, value)]
            children[label] = self._add(old._replace(children=items, identities=None))
        elif value != saved:
            children[label] = self._stored(value)
            self._note(ChangeKind.RATE, holder, label, describe(path, repr(saved), repr(value)))
            self.old_groups.setdefault(holder.new, {})[name] = saved
        self._table[holder.saved] = with_edges(node, children, node.held or ())

    def _stored(self, value: Any) -> Any:
        """Return a scheduler's result as a child. It may be one of NumPy's numbers."""
        if not (is_inline(value) or isinstance(value, float)):
            self.report.refuse(f"a changed scheduler computes {value!r:.80}, which is not a number")
        return float(value) if isinstance(value, float) else value

    def _note(self, kind: ChangeKind, holder: NodeVersions, label: Any, text: str, **details: Any) -> None:
        own_name = label and variable_name(self._saved, self._saved.table[holder.saved], label)
        name = own_name or next(filter(None, map(name_of, reversed(holder.labels()))))
        change = SettingChange(kind=kind, holder=holder, label=label, name=name, text=text, **details)
        self.changes[change.place] = change

    def image(self) -> Image:
        """Return the merged image. It is unusable if `report` has refusals."""
        saved, new, keys = self._saved, self._new, self._keys
        origins = {
            key: new.origins[own]
            for own, key in keys.items()
            if own in new.origins and (key in saved.origins or key not in saved.table)
        }
        taken = set(origins.values())
        origins = {key: origin for key, origin in saved.origins.items() if origin not in taken} | origins
        image = without_roots(Image(saved.header, self._table, saved.data | new.data, origins), ())
        aliases = [
            *saved.header.aliases,
            *((keys.get(a, 0), keys.get(b, 0), i) for a, b, i in new.header.aliases),
        ]
        valid = tuple(alias for alias in aliases if alias[0] in image.table and alias[1] in image.table)
        header = saved.header._replace(aliases=valid, memory_maps=self._memory_maps())
        return dataclasses.replace(image, header=header)

    def _outdated_views(self) -> list[int]:
        """Return the views from the new run that would write its first step's bytes over their owner's saved ones."""
        found = []
        for memory_map in map(MemoryMap.from_stored, self._new.header.memory_maps or ()):
            index = BlockIndex(memory_map.blocks)
            for view in memory_map.views:
                key = self._keys.get(view.key)
                is_taken = key is not None and self._table[key] is not self._saved.table.get(key)
                if (
                    is_taken
                    and (block := index.find(view))
                    and self._versions.has_trained_contents(block.key)
                ):
                    found.append(view.key)
        return found

    def _memory_maps(self) -> tuple[Any, ...] | None:
        """Have each view placed as in the run that its node comes from."""
        saved = self._saved
        if saved.header.memory_maps is None:
            return None
        same = {key: key for key in saved.table}
        kept = {key: key for key, node in saved.table.items() if self._table[key] is node}
        taken = {own: key for own, key in self._keys.items() if key not in kept}
        for own in self._outdated_views():
            del taken[own]
        return tuple(
            MemoryMap.from_stored(stored).translated(owners, viewers).stored()
            for image, owners, viewers in ((saved, same, kept), (self._new, self._keys, taken))
            for stored in image.header.memory_maps or ()
        )

    # ---- objects --------------------------------------------------------------------------------

    def _nodes(self, found: NodeVersions) -> tuple[HeapNode, HeapNode, HeapNode]:
        return self._saved.table[found.saved], self._first.table[found.first], self._new.table[found.new]

    def _children(self, found: NodeVersions) -> tuple[Children, Children, Children]:
        saved, first, new = self._nodes(found)
        return edges(saved, self._saved.table), edges(first, self._first.table), edges(new, self._new.table)

    def _merge_node(self, found: NodeVersions) -> None:
        saved, first, new = nodes = self._nodes(found)
        own, old, fresh = self._children(found)
        if is_never_merged(saved) or is_loader_state(saved):
            return
        if saved.kind in ("tensor", "stored") or storage_of(saved) is not None:
            self._merge_tensor(found)
        elif saved.kind == "generator":
            if self._is_same(old, fresh, GENERATOR_CODE_LABEL):
                self._merge_children(found)
        elif has_same_meta(first, new) and self._are_same(old, fresh):
            if saved.kind == "scope" and found.parent is not None and tuple(old) != tuple(fresh):
                self._merge_children(found)
        elif is_opaque(saved):
            self.report.keep(self._versions.path(found), f"its saved {saved.name}")
        elif all(map(_has_names, nodes, (own, old, fresh))) or (
            all(node.kind in ("box", "cell", "function", "method", "reduced") for node in nodes)
            and has_same_meta(first, new)
            and list(own) == list(old) == list(fresh)
            # A list of numbers that the run has shuffled must not be merged item by item.
            and all(self._versions.is_unchanged(own[at], old[at]) for at in own if type(at) is int)
        ):
            self._merge_children(found)
        else:
            self._merge_whole(found)

    def _is_same(self, old: Children, fresh: Children, label: Any) -> bool:
        first, new = old.get(label, ABSENT), fresh.get(label, ABSENT)
        return is_member(label) or self._versions.is_same_in_new(first, new)

    def _are_same(self, old: Children, fresh: Children) -> bool:
        return old.keys() == fresh.keys() and all(self._is_same(old, fresh, label) for label in old)

    def _merge_whole(self, found: NodeVersions) -> None:
        """Merge an object whose parts do not correspond, such as a list that has another length now."""
        (saved, first, _), (own, old, _) = self._nodes(found), self._children(found)
        versions, path = self._versions, self._versions.path(found)
        if found.label == _PARAMS and any(self._table[key].kind == "tensor" for key in links(saved)):
            self.report.refuse(f"{path} holds other parameters")
        elif (
            has_same_meta(saved, first)
            and own.keys() == old.keys()
            and all(is_member(label) or versions.is_unchanged(own[label], old[label]) for label in own)
            and (self._precedents is None or saved.kind != "array")
        ):
            self._replace(found)
        elif versions.is_from_setup(found) and not saved.name.endswith(OUTDATED):
            self.report.keep(path, "its saved contents")

    def _merge_tensor(self, found: NodeVersions) -> None:
        """Take the constants that the setup now builds differently, unless they are part of a model."""
        (saved, first, new), versions = self._nodes(found), self._versions
        if (storage := storage_of(saved)) is not None:
            if self._is_constant(found) and versions.storages.differs(storage, storage_of(new)):
                if self._may_be_weights(found) or is_trained(storage_of(new)):
                    # Without its peers, a rank may build other weights although nothing has changed.
                    self.report.keep(versions.path(found), "its saved values", is_notable=True)
                else:
                    self._replace(found)
        elif not has_same_meta(first, new):
            parts = [key for key in links(saved) if self._saved.table[key].kind == "storage"]
            if found.saved in self._model or _PARAMS in found.labels():
                was, now = shown(self._first, [found.first]), shown(self._new, [found.new])
                self.report.refuse(f"{versions.path(found)} was {was} and is {now}")
            elif (
                has_same_meta(saved, first)
                and any(self._is_constant(versions.common.get(key)) for key in parts)
                and not self._may_be_weights(found)
            ):
                self._replace(found)

    def _may_be_weights(self, found: NodeVersions) -> bool:
        """Return whether a tensor or storage is within a model, or is an item of what may be a copy of one."""
        return any(
            step.saved in self._model
            or is_module_dict(node := self._saved.table[step.saved])
            or (shape_of(node) in self._model_shapes and self._versions.path(step).endswith(("]", ">")))
            for step in found.trail()
        )

    def _is_constant(self, found: NodeVersions | None) -> bool:
        if found is None or not self._versions.is_from_setup(found):
            return False
        saved, first, _ = self._nodes(found)
        is_from_training = self._precedents is not None and saved.born > 1
        return not is_from_training and self._versions.storages.is_constant(
            storage_of(saved), storage_of(first)
        )

    def _replace(self, found: NodeVersions) -> None:
        saved, _, new = self._nodes(found)
        path = self._versions.path(found)
        if (found.saved, None) in self._skipped:
            return
        for key in links(new):
            self._adopt([key], path)
        self._table[found.saved] = self._translated(new)._replace(born=saved.born)
        kind = ChangeKind.CODE if is_definition(saved) else ChangeKind.VALUE
        text = describe(path, shown(self._saved, [found.saved]), shown(self._new, [found.new]))
        self._note(kind, found, None, text, has_text=_has_text(self._new, [found.new]))

    # ---- variables, attributes and items --------------------------------------------------------

    def _merge_children(self, found: NodeVersions) -> None:
        (saved, _, new), (own, old, fresh) = self._nodes(found), self._children(found)
        is_frame = saved.kind == "scope" and found.parent is not None
        merged = dict(own)
        for label in {**old, **fresh}:
            if self._is_mergeable(found, label) and not self._is_same(old, fresh, label):
                versions = (children.get(label, ABSENT) for children in (own, old, fresh))
                merged[label] = self._merge_child(found, label, *versions)
        if saved.kind in SCOPES and found.parent is not None:
            self._check_renaming(found)
        if _PARAMS in own and _RATE in own:
            self._merge_group(found, merged)
        if saved.name == "iterator" and type(position := merged[POSITIONS[saved.name]]) is int:
            items = plain_value(dataclasses.replace(self._saved, table=self._table), merged[ITERABLE])
            merged[POSITIONS[saved.name]] = min(position, len(items)) if type(items) is range else position
        if is_frame:
            merged = {label: merged[label] for label in fresh}
        merged = {label: child for label, child in merged.items() if child is not ABSENT}
        self._table[found.saved] = with_edges(saved, merged, {*(saved.held or ()), *(new.held or ())})

    def _is_mergeable(self, found: NodeVersions, label: Any) -> bool:
        saved, first, new = self._nodes(found)
        if found.parent is None:
            return is_script_root(label)
        if (found.saved, label) in self._skipped or label == POSITIONS.get(saved.name):
            return False
        if saved.kind == "generator" and not saved.meta == first.meta == new.meta:
            # Elsewhere in its code, a slot without a name may hold another loop's iterator.
            return variable_name(self._saved, saved, label) is not None
        return True

    def _merge_child(self, parent: NodeVersions, label: Any, saved: Any, first: Any, new: Any) -> Any:
        """Return the merged value of a child that differs between the two setups."""
        path, holder = self._versions.path(parent, label), self._saved.table[parent.saved]
        own, old, fresh = node_of(self._saved, saved), node_of(self._first, first), node_of(self._new, new)
        if str(label).startswith("<stack ") and (
            ABSENT in (first, new) or (old and old.name) != (fresh and fresh.name)
        ):
            self.report.refuse(f"a loop or `with` block around optimizer.step() in {holder.name} has changed")
            return saved
        if holder.kind == "scope" and ABSENT not in (saved, new) and _is_cell(old) != _is_cell(fresh):
            return self._merge_shared_variable(parent, label, saved, first, new)
        if fresh is not None and fresh.name == "unread" and saved is not ABSENT:
            return saved
        was, now = plain_value(self._first, first), plain_value(self._new, new)
        if saved is not ABSENT and placeholders.is_in(now):
            return saved
        rest = plain_value(self._saved, saved)
        if holder.name == "iterator" and type(rest) is type(was) is type(now) is range:
            return self._merge_range(parent, saved, was, now)
        if self._versions.is_unchanged(saved, first) and self._is_trusted(was, now):
            kind = ChangeKind.VALUE
            text = describe(path, shown(self._saved, saved), shown(self._new, new))
            if type(was) is float and _is_clock_reading(now):
                kind = ChangeKind.CLOCK
                if now > _MIN_LISTED_TIME_S:  # the value differs on every rank
                    text = f"{readable(path)} is now a time in this job's setup"
            elif (_is_unlisted(first, old) and _is_unlisted(new, fresh)) or parent.parent is None:
                kind = ChangeKind.CODE
            has_text = _has_text(self._new, new)
            self._note(kind, parent, label, text, was=was, now=now, has_text=has_text, is_new=first is ABSENT)
            return self._adopt(new, path)
        if new is ABSENT and holder.kind in SCOPES:
            return ABSENT
        elif own is not None and old is not None and rest is ABSENT and own.born <= self._first.header.number:
            if own.kind != "marker" and old.kind != "marker":
                was_text, now_text = shown(self._first, first), shown(self._new, new)
                self.report.refuse(f"{path} was {was_text}, which training has changed, and is {now_text}")
        elif rest is not ABSENT and not _is_clock_reading(now) and not (label == _RATE and _is_group(holder)):
            self.report.keep(path, shown(self._saved, saved))
        return saved

    def _merge_range(self, iterator: NodeVersions, saved: Any, was: range, now: range) -> Any:
        """Give a running range its new limit. From Python 3.12 on, its iterator holds the range that remains."""
        path, rest = self._versions.path(iterator, ITERABLE), plain_value(self._saved, saved)
        if (was.stop, was.step) == (now.stop, now.step):
            self.report.keep(path, "its saved position")
            return saved
        if rest.stop != was.stop and was.step == now.step:  # the script computes a limit for each pass
            self.report.keep(path, repr(rest))
            return saved
        text = describe(path, _without_start(was), _without_start(now))
        self._note(ChangeKind.RANGE, iterator, ITERABLE, text, was=was, now=now)
        stop = max(rest.start, now.stop) if rest.step > 0 else now.stop
        return self._add(self._saved.table[saved[0]]._replace(meta=dumps(range(rest.start, stop, rest.step))))

    def _merge_shared_variable(
        self, parent: NodeVersions, label: str, saved: Any, first: Any, new: Any
    ) -> Any:
        """Merge a local variable that a nested function has begun or ceased to use, which puts it in a cell."""
        own, old, fresh = (
            only_child(node) if (node := node_of(image, child)) and _is_cell(node) else child
            for image, child in ((self._saved, saved), (self._first, first), (self._new, new))
        )
        if not self._versions.is_same_in_new(old, fresh):
            own = self._merge_child(parent, label, own, old, fresh)
        if (cell := node_of(self._new, new)) is None or not _is_cell(cell):
            return own
        key = self._keys.setdefault(new[0], self._unused_key(new[0]))
        self._table[key] = cell._replace(children=[own], identities=None)
        return [key]

    def _merge_group(self, found: NodeVersions, merged: Children) -> None:
        """Scale a learning rate that a scheduler has changed. Most schedulers compute the next from the last."""
        own, old, fresh = self._children(found)
        label, path = _INITIAL_RATE if _INITIAL_RATE in old else _RATE, self._versions.path(found, _RATE)
        rate = plain_value(self._saved, own[_RATE])
        was, now = plain_value(self._first, old.get(label)), plain_value(self._new, fresh.get(label))
        if merged[_RATE] is own[_RATE] and was != now and (found.saved, _RATE) not in self._skipped:
            if (
                all(isinstance(number, int | float) for number in (rate, was, now))
                and was
                and self._is_trusted(was, now)
            ):
                merged[_RATE] = float(rate * (now / was))
                text = describe(path, repr(rate), repr(merged[_RATE]))
                self._note(ChangeKind.RATE, found, _RATE, text, was=was, now=now)
            else:
                self.report.keep(path, shown(self._saved, own[_RATE]), is_notable=True)
        replaced = {
            at[1]: plain_value(self._saved, own[at])
            for at in own
            if merged[at] is not own[at] and at[0] == "key"
        }
        self.old_groups[found.new] = {name: value for name, value in replaced.items() if value is not ABSENT}

    def _check_renaming(self, found: NodeVersions) -> None:
        """Refuse to drop a variable's progress if a new variable starts with the same value as it did."""
        (own, old, fresh), versions = self._children(found), self._versions
        for removed in (old.keys() & own.keys()) - fresh.keys():
            if versions.is_unchanged(own[removed], old[removed]) or removed.startswith("<"):
                continue
            for added in fresh.keys() - old.keys():
                if shown(self._first, old[removed]) == shown(self._new, fresh[added]):
                    self.report.refuse(
                        f"{versions.path(found, removed)} seems to have been renamed to {added}"
                    )

    def _is_trusted(self, was: Any, now: Any) -> bool:
        if self._precedents is None or not isinstance(now, float) or not isinstance(was, float):
            return True
        return _is_clock_reading(now) or any(
            (was, now) == (old, new) or (old and new and math.isclose(was * new, now * old))
            for old, new in self._precedents
        )

    # ---- the new run's objects ------------------------------------------------------------------

    def _adopt(self, child: Any, path: str) -> Any:
        """Return a child of the new run's image as one of the result, with all the nodes that it needs."""
        if type(child) is not list:
            return child
        pending, added = list(child), []
        while pending:
            if (key := pending.pop()) not in self._keys:
                node = self._new.table[key]
                self._keys[key] = self._unused_key(key)
                self._table[self._keys[key]] = node
                added.append(key)
                pending += links(node)
                if is_trained(storage_of(node)):
                    self.report.refuse(f"{path} has parameters that the checkpoint lacks")
        for key in added:
            self._table[self._keys[key]] = self._translated(self._new.table[key])
        return [self._keys[child[0]]]

    def _translated(self, node: HeapNode) -> HeapNode:
        def translate(child: Any) -> Any:
            if type(child) is list:
                return [self._keys[child[0]]]
            return self._keys.get(child, child) if is_address(child, self._new.table) else child

        held = node.held and {name: translate(child) for name, child in node.held.items()}
        return self._versions.storages.adopt(node)._replace(
            children=list(map(translate, node.children)), held=held
        )

    def _add(self, node: HeapNode) -> list[int]:
        self._table[key := self._unused_key(self._saved.header.root)] = node
        return [key]

    def _unused_key(self, key: int) -> int:
        while key in self._table:
            key += 1
        return key


def _has_names(node: HeapNode, children: Children) -> bool:
    """Return whether a node's children have names or keys, so that single ones can be added and removed."""
    if node.kind != "box" or BoxMeta.of(node).base not in MAPPINGS:
        return node.kind in SCOPES
    return not any(label[0] == "nth value" for label in children)


def _has_text(image: Image, child: Any) -> bool:
    """Return whether a child may say where data is."""
    node = node_of(image, child)
    items = node.children if node is not None and node.kind == "box" else [child]
    items = [part for item in items for part in (item if type(item) is tuple else [item])]
    texts = [str(value) for item in items if isinstance(value := plain_value(image, item), str | PurePath)]
    return any(" " not in text or os.path.exists(text) for text in texts)  # unlike the label "Epoch 1/10"


def _without_start(loop: range) -> str:
    """Show the range of a running loop, whose iterator may no longer know where it began."""
    return f"range(..., {loop.stop})" if loop.step == 1 else f"range(..., {loop.stop}, {loop.step})"


def _is_cell(node: HeapNode | None) -> bool:
    return node is not None and node.kind == "cell"


def _is_group(node: HeapNode) -> bool:
    return _PARAMS[1] in node.children


def _is_unlisted(child: Any, node: HeapNode | None) -> bool:
    return child is ABSENT or (node is not None and is_definition(node))


def _is_clock_reading(value: Any) -> bool:
    """Return whether the new run's setup seems to have read `value` from a clock."""
    times_s = (time.time(), clocks.read().monotonic_ns / 1e9)
    return type(value) is float and any(0 <= now - value < min(_MAX_SETUP_S, now / 2) for now in times_s)
