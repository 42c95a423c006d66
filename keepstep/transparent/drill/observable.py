"""Compares two snapshots by what a script could observe in them.

Equal states can have different snapshots: slots are numbered in the order in which a process meets the storages,
an iterator or a large container takes a form that depends on its history, and a storage may have bytes that no
tensor shows.
"""

from __future__ import annotations

import dataclasses
import math
from array import array
from collections.abc import Iterator, Sequence
from itertools import chain, count
from typing import Any, NamedTuple

import torch

from keepstep.transparent.snapshot import Difference, Image, compare
from keepstep.transparent.snapshot.images.comparison import Pair, alike, difference_at, pairs
from keepstep.transparent.snapshot.images.nodes import BOXES, HeapNode, is_inline, links
from keepstep.transparent.snapshot.large_data.blocks import RecordForm, read_page
from keepstep.transparent.snapshot.large_data.histories import HistoryState
from keepstep.transparent.snapshot.large_data.pools import Content, loads, page_data
from keepstep.transparent.snapshot.modules import type_name
from keepstep.transparent.tensors.division import slot_of_region
from keepstep.transparent.tensors.restoring.rebuild import MIRRORED
from keepstep.transparent.tensors.storages import memory, pages
from keepstep.worker.tensors.tensors import dtype_named

#: The `Difference.kind` of other values in a tensor or an array.
VALUES = "values"
_OTHER_VALUES = ("<some values>", "<other values>")
_OWN_BYTES = ("bytes", "empty", "slot", "scratch")  # descriptions of the storages that no optimizer holds
_STATE, _SOURCE = 0, 4  # an iterator's children: its position, and what it iterates over


class _View(NamedTuple):
    """The bytes of a storage that a tensor or an array shows. The last axis is that of an item's bytes."""

    shape: tuple[int, ...]
    strides: tuple[int, ...]
    offset: int

    @classmethod
    def of_tensor(cls, dtype: str, shape: Sequence[int], strides: Sequence[int], offset: int) -> _View:
        size = dtype_named(dtype).itemsize
        return cls((*shape, size), (*(stride * size for stride in strides), 1), offset * size)

    def normalized(self) -> _View:
        """Return the same bytes, each of them once along a broadcast axis, with no negative stride."""
        axes = list(zip(self.shape, self.strides, strict=True))
        offset = self.offset + sum((size - 1) * stride for size, stride in axes if stride < 0)
        shape = tuple(size if stride else min(size, 1) for size, stride in axes)
        return _View(shape, tuple(map(abs, self.strides)), offset)

    @property
    def end(self) -> int:
        return (
            self.offset
            + sum((size - 1) * step for size, step in zip(self.shape, self.strides, strict=True))
            + 1
        )


class _Snapshot:
    """One side of a comparison. Its image is a copy, whose nodes are rewritten to forms that have no history."""

    def __init__(self, image: Image, tensors: pages.TensorPages | None) -> None:
        self.image = dataclasses.replace(image, table=dict(image.table))
        self.table, self.original = self.image.table, image.table
        self._rows = {} if tensors is None else tensors.rows
        self._unused_keys = count(-1, -2)  # `restart` negates keys, which are even

    def row(self, description: Any) -> pages.StorageRow | None:
        """Return the content or the fingerprint of a storage, unless an optimizer holds it."""
        if description and description[0] == "bytes":
            return pages.StorageRow(-1, len(description[1]), 0, "", (description[1],))
        return self._rows.get(description[1]) if description and description[0] == "slot" else None

    def storage_of(self, node: HeapNode) -> Any:
        """Return the description of the storage that a tensor or an array views."""
        return next(
            (self.original[key].meta for key in links(node) if self.original[key].kind == "storage"), None
        )

    def expand(self, key: int) -> None:
        """Write out the items of a large container, if they are plain values that the snapshot holds."""
        node = self.table[key]
        if node.kind == "history":
            self.expand_blocks(key, kept=0)
        if node.kind != "large":
            return
        head, columns = 2 + len(node.meta[1]), []
        for order, (pool,) in zip(node.meta[3], node.children[head:], strict=True):
            _, content, _, digests = self.table[pool].meta[:4]
            if content != Content.FLAT.value or not digests:
                return
            items = [item for digest in digests for item in loads(page_data(self.image.data[digest]))]
            if not all(map(is_inline, items)):
                return
            positions = None if order is None else array("I", bytes(page_data(self.image.data[order])))
            columns.append(items if positions is None else [items[position] for position in positions])
        children = [*node.children[:head], *chain.from_iterable(zip(*columns, strict=True))]
        self.table[key] = node._replace(kind="box", meta=node.meta[:3], children=children)

    def blocks(self, key: int) -> list[HeapNode]:
        """Return the blocks of a history."""
        node = self.table[key]
        children = node.children[2 + len(node.meta[1]) :][: HistoryState(*node.meta[3]).block_count]
        return [self.table[block] for (block,) in children]

    def expand_blocks(self, key: int, kept: int) -> None:
        """Write out the items of a history's blocks, except for the first `kept` blocks."""
        node, blocks = self.table[key], self.blocks(key)
        items = [
            item
            for block in blocks[kept:]
            for item in read_page(self.image.data[block.meta], block.children, self._add_box, self._add_value)
        ]
        head = 2 + len(node.meta[1])
        children = [*node.children[: head + kept], *items, *node.children[head + len(blocks) :]]
        if kept:
            state = HistoryState(*node.meta[3])
            state = state._replace(block_count=kept, sealed_items=state.sealed_items - len(items))
            self.table[key] = node._replace(meta=(*node.meta[:3], tuple(state)), children=children)
        else:
            self.table[key] = node._replace(kind="box", meta=node.meta[:3], children=children)

    def _add_box(self, form: str | RecordForm, values: list[Any]) -> Any:
        if isinstance(form, RecordForm):
            return self._add("box", form.name, (form.base, form.slots, None), values)
        if form == "tuple" and is_inline(tuple(values)):
            return tuple(values)
        return self._add("box", f"builtins.{form}", (form, (), None), [None, None, *values])

    def _add_value(self, pickled: bytes) -> list[int]:
        return self._add("value", type_name(type(loads(pickled))), pickled, [])

    def _add(self, kind: str, name: str, meta: Any, children: list[Any]) -> list[int]:
        key = next(self._unused_keys)
        self.table[key] = HeapNode(kind, name, meta, children, 0, None)
        return [key]

    def remaining(self, key: int) -> list[Any] | None:
        """Return the items that an iterator over a list or tuple has yet to give, as children of a node."""
        node = self.table[key]
        if node.name != "iterator" or len(node.children) != _SOURCE + 1:
            return None
        source, position = node.children[_SOURCE], node.children[_STATE] or 0
        if type(source) is list:
            self.expand(source[0])
            held = self.table[source[0]]
            if held.kind != "box" or held.meta[0] not in ("list", "tuple"):
                return None
            source = tuple(held.children[2 + len(held.meta[1]) :])
        return list(source[position:]) if type(source) is tuple and type(position) is int else None

    def restart(self, key: int, items: list[Any]) -> None:
        """Make an iterator one that stands at the start of `items`."""
        node = self.table[key]
        self.table[-key] = node._replace(
            kind="box", name="builtins.list", meta=("list", (), None), children=[None, None, *items]
        )
        self.table[key] = node._replace(children=[None, *node.children[1:_SOURCE], [-key]])

    def normalize_exception(self, key: int) -> None:
        """A generator that handles no exception has an empty field, or None once any callee has handled one."""
        node = self.table[key]
        code, exception, *slots = node.children
        if type(exception) is list and self.table[exception[0]].kind == "marker":
            self.table[key] = node._replace(children=[code, None, *slots])

    def wrap_around(self, key: int) -> None:
        """Move an `itertools.cycle` from the end of a lap to the start of the next."""
        state, source = self.table[key].children[_STATE], self.table[key].children[-1]
        # The last item of its state says whether it has saved a whole lap.
        if type(state) is list and self.table[state[0]].children[-1] and self.remaining(source[0]) == []:
            iterator = self.table[source[0]]
            self.table[source[0]] = iterator._replace(children=[None, *iterator.children[1:]])


def observable_differences(
    left: Image, right: Image, tensors: tuple[Sequence[bytes], Sequence[bytes]] | None = None
) -> list[Difference]:
    """Return where a script could tell two snapshots of one commit point apart, variables first.

    Args:
        tensors: The snapshots' tensor pages. Without them, storages are not compared.
    """
    records = (None, None) if tensors is None else (pages.decode(tensors[0]), pages.decode(tensors[1]))
    a, b = _Snapshot(left, records[0]), _Snapshot(right, records[1])
    found: list[Difference] = []
    partners: dict[tuple[bool, int], int] = {}
    for pair in pairs(a.image, b.image):  # it continues with the rewritten nodes
        ours, theirs = a.table[pair.left], b.table[pair.right]
        if not alike(ours, theirs):
            continue
        if tensors is not None and not _same_values(a, b, pair):
            found.append(dataclasses.replace(difference_at(a.image, pair, None, *_OTHER_VALUES), kind=VALUES))
        if ours.kind == "storage" and (
            partners.setdefault((True, pair.left), pair.right) != pair.right
            or partners.setdefault((False, pair.right), pair.left) != pair.left
        ):
            found.append(difference_at(a.image, pair, None, "<shared memory>", "<memory shared otherwise>"))
        _normalize(a, b, pair, with_storages=tensors is not None)
    found += compare(a.image, b.image)
    if records[0] is not None and records[1] is not None:
        names = chain(
            _optimizer_differences(a, b, records[0], records[1]), pages.digest_differences(*records)
        )
        found += [Difference(name, VALUES, *_OTHER_VALUES, ()) for name in names]
    return found


def _normalize(a: _Snapshot, b: _Snapshot, pair: Pair, *, with_storages: bool) -> None:
    """Rewrite two alike nodes, so that they differ only if their objects do."""
    ours, theirs = a.table[pair.left], b.table[pair.right]
    sides = ((a, pair.left), (b, pair.right))
    if ours.kind == theirs.kind == "history":
        blocks = zip(a.blocks(pair.left), b.blocks(pair.right), strict=False)
        equal_blocks = [*(own.meta == other.meta for own, other in blocks), False].index(False)
        for side, key in sides:
            side.expand_blocks(key, kept=equal_blocks)
    elif ours.kind in BOXES and theirs.kind in BOXES:
        if ours.kind != theirs.kind or _pooled_form(a, ours) != _pooled_form(b, theirs):
            for side, key in sides:
                side.expand(key)
    elif ours.kind != theirs.kind:
        return
    elif ours.kind == "reduced" and ours.name == "itertools.cycle":
        for side, key in sides:
            side.wrap_around(key)
    elif (
        ours.kind == "reduced"
        and ours.name == "iterator"
        and ours.children[_STATE] != theirs.children[_STATE]
    ):
        left, right = a.remaining(pair.left), b.remaining(pair.right)
        if left is not None and right is not None:
            a.restart(pair.left, left)
            b.restart(pair.right, right)
    for side, key in sides:
        node = side.table[key]
        if node.kind == "storage" and node.meta and (not with_storages or node.meta[0] in _OWN_BYTES):
            side.table[key] = node._replace(meta=None)
        elif node.kind == "array" and node.meta[0] == "stored":
            side.table[key] = node._replace(meta=node.meta[:4])
        elif node.kind == "generator" and node.children:
            side.normalize_exception(key)


def _pooled_form(side: _Snapshot, node: HeapNode) -> object:
    if node.kind != "large":
        return None
    return node.meta[3], [side.table[key].meta[0] for (key,) in node.children[2 + len(node.meta[1]) :]]


def _same_values(a: _Snapshot, b: _Snapshot, pair: Pair) -> bool:
    """Return False if the pair is of tensors, arrays or storages that show different bytes."""
    if pair.left not in a.original or pair.right not in b.original:
        return True
    ours, theirs = a.original[pair.left], b.original[pair.right]
    view = None
    if ours.kind == "tensor" and ours.meta[0][0] == "dense" and ours.meta[0] == theirs.meta[0]:
        dtype, offset, shape, strides = ours.meta[0][1][0]
        view, left, right = (
            _View.of_tensor(dtype, shape, strides, offset),
            a.storage_of(ours),
            b.storage_of(theirs),
        )
    elif ours.kind == "array" and ours.meta[0] == "tensor" and ours.meta == theirs.meta:
        _, shape, strides, _, offset = ours.meta
        item_bytes = loads(a.original[ours.children[1][0]].meta).itemsize
        view, left, right = (
            _View((*shape, item_bytes), (*strides, 1), offset),
            a.storage_of(ours),
            b.storage_of(theirs),
        )
    elif ours.kind == "array" and ours.meta[0] == theirs.meta[0] == "stored":
        left, right = ours.meta[4], theirs.meta[4]
    elif ours.kind == "storage" and pair.parent and a.table[pair.parent.left].kind not in ("tensor", "array"):
        left, right = ours.meta, theirs.meta
    else:
        return True
    return _same_bytes(a.row(left), b.row(right), view)


def _same_bytes(left: pages.StorageRow | None, right: pages.StorageRow | None, view: _View | None) -> bool:
    """Compare what `view` shows of two storages, or all of them."""
    if left is None or right is None:
        return left is right
    if (left.content, left.fingerprint) == (right.content, right.fingerprint):
        return True
    view = (view or _View((max(left.size_bytes, right.size_bytes),), (1,), 0)).normalized()
    if not math.prod(view.shape):
        return True
    if view.end > min(left.size_bytes, right.size_bytes):
        return False
    if left.content is not None and right.content is not None:
        return torch.equal(*(_bytes_of(row).as_strided(*view) for row in (left, right)))
    # A fingerprint also covers the bytes that the view leaves out. Values that matter show in the next step.
    return math.prod(view.shape) < left.size_bytes or _fingerprint(left) == _fingerprint(right)


def _bytes_of(row: pages.StorageRow) -> torch.Tensor:
    return torch.frombuffer(bytearray().join(row.content or ()), dtype=torch.uint8)


def _fingerprint(row: pages.StorageRow) -> str:
    return row.fingerprint if row.content is None else memory.fingerprints([_bytes_of(row)])[0]


def _optimizer_differences(
    a: _Snapshot, b: _Snapshot, left: pages.TensorPages, right: pages.TensorPages
) -> Iterator[str]:
    """Name the gradients and the optimizers' tensors that differ, among those whose bytes the snapshots hold."""
    theirs = {name: slot for name, slot, *_ in right.header["gradients"]}
    for name, slot, _, geometry, *_ in left.header["gradients"]:
        if name in theirs and not _same_bytes(
            a.row(("slot", slot)), b.row(("slot", theirs[name])), _View.of_tensor(*geometry)
        ):
            yield f"the gradient of {name}"
    for slot, row in left.rows.items():
        if (
            slot <= slot_of_region(0)
            and MIRRORED in left.header
            and not _same_bytes(row, right.rows.get(slot, row), None)
        ):
            yield "the parameters or state of an optimizer"
