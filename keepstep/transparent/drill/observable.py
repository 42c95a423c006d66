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

from keepstep.core.repeated_step import GRADIENT_LIMIT
from keepstep.transparent.snapshot import Difference, Image, compare
from keepstep.transparent.snapshot.images.comparison import Pair, alike, difference_at, pairs
from keepstep.transparent.snapshot.images.fields import (
    ArrayChildren,
    ArrayMeta,
    BoxChildren,
    BoxMeta,
    GeneratorChildren,
    HistoryChildren,
    HistoryState,
    PoolMeta,
    ReducedChildren,
    StorageMeta,
    TensorMeta,
    column_orders,
)
from keepstep.transparent.snapshot.images.nodes import BOXES, HeapNode, is_inline, links
from keepstep.transparent.snapshot.large_data.blocks import RecordForm, read_page
from keepstep.transparent.snapshot.large_data.pools import Content, loads, page_data
from keepstep.transparent.snapshot.modules import type_name
from keepstep.transparent.tensors.division import slot_of_region
from keepstep.transparent.tensors.restoring.rebuild import MIRRORED
from keepstep.transparent.tensors.storages import memory, pages
from keepstep.worker.tensors.tensors import dtype_named

#: The `Difference.kind` of other values in a tensor or an array.
VALUES = "values"
#: The same for floating-point values, unless they are known to differ by more than rounding could explain.
FLOATS = "floats"
#: The kinds of all differences in tensors and arrays.
TENSOR_KINDS = (VALUES, FLOATS, "array")
_MIN_MEASURED_ITEMS = 16  # a few values may all be near zero, where rounding is large in relation to them
_OTHER_VALUES = ("<some values>", "<other values>")
_OWN_BYTES = ("bytes", "empty", "slot", "scratch")  # descriptions of the storages that no optimizer holds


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
        storage = StorageMeta(description)
        if storage.data is not None:
            return pages.StorageRow(-1, len(storage.data), 0, "", (storage.data,))
        return None if storage.slot is None else self._rows.get(storage.slot)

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
        box = BoxChildren.of(node)
        columns = []
        for order, (pool_key,) in zip(column_orders(node), box.items, strict=True):
            pool = PoolMeta.of(self.table[pool_key])
            if pool.content != Content.FLAT.value or not pool.page_digests:
                return
            items = [
                item for digest in pool.page_digests for item in loads(page_data(self.image.data[digest]))
            ]
            if not all(map(is_inline, items)):
                return
            positions = None if order is None else array("I", bytes(page_data(self.image.data[order])))
            columns.append(items if positions is None else [items[position] for position in positions])
        children = [*box.head, *chain.from_iterable(zip(*columns, strict=True))]
        self.table[key] = node._replace(kind="box", meta=tuple(BoxMeta.of(node)), children=children)

    def blocks(self, key: int) -> list[HeapNode]:
        """Return the blocks of a history."""
        return [self.table[block] for (block,) in HistoryChildren.of(self.table[key]).blocks]

    def expand_blocks(self, key: int, kept: int) -> None:
        """Write out the items of a history's blocks, except for the first `kept` blocks."""
        node, blocks = self.table[key], self.blocks(key)
        items = [
            item
            for block in blocks[kept:]
            for item in read_page(self.image.data[block.meta], block.children, self._add_box, self._add_value)
        ]
        history = HistoryChildren.of(node)
        children = [*history.head, *history.blocks[:kept], *items, *history.newest_items]
        box_meta = BoxMeta.of(node)
        if kept:
            state = HistoryState.of(node)
            state = state._replace(block_count=kept, sealed_items=state.sealed_items - len(items))
            self.table[key] = node._replace(meta=(*box_meta, tuple(state)), children=children)
        else:
            self.table[key] = node._replace(kind="box", meta=tuple(box_meta), children=children)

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
        if node.kind != "reduced" or node.name != "iterator":
            return None
        iterator = ReducedChildren.of(node)
        if len(iterator.arguments) != 1:  # it calls a function
            return None
        source = iterator.iterable
        position = iterator.state or 0
        if type(source) is list:
            self.expand(source[0])
            held = self.table[source[0]]
            if held.kind != "box" or BoxMeta.of(held).base not in ("list", "tuple"):
                return None
            source = tuple(BoxChildren.of(held).items)
        return list(source[position:]) if type(source) is tuple and type(position) is int else None

    def restart(self, key: int, items: list[Any]) -> None:
        """Make an iterator one that stands at the start of `items`."""
        node = self.table[key]
        self.table[-key] = node._replace(
            kind="box", name="builtins.list", meta=("list", (), None), children=[None, None, *items]
        )
        iterator = ReducedChildren.of(node)._replace(state=None, arguments=[[-key]])
        self.table[key] = node._replace(children=iterator.stored())

    def normalize_exception(self, key: int) -> None:
        """A generator that handles no exception has an empty field, or None once any callee has handled one."""
        node = self.table[key]
        generator = GeneratorChildren.of(node)
        if type(generator.exception) is list and self.table[generator.exception[0]].kind == "marker":
            self.table[key] = node._replace(children=generator._replace(exception=None).stored())

    def wrap_around(self, key: int) -> None:
        """Move an `itertools.cycle` from the end of a lap to the start of the next."""
        cycle = ReducedChildren.of(self.table[key])
        if type(cycle.state) is not list:
            return
        *_, has_saved_whole_lap = BoxChildren.of(self.table[cycle.state[0]]).items
        if has_saved_whole_lap and self.remaining(source_key := cycle.iterable[0]) == []:
            source = self.table[source_key]
            at_start = ReducedChildren.of(source)._replace(state=None)
            self.table[source_key] = source._replace(children=at_start.stored())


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
    float_arrays: set[str] = set()
    for pair in pairs(a.image, b.image):  # it continues with the rewritten nodes
        ours, theirs = a.table[pair.left], b.table[pair.right]
        if not alike(ours, theirs):
            continue
        if tensors is not None and not _same_values(a, b, pair):
            kind = FLOATS if _may_be_rounding(a, b, pair) else VALUES
            found.append(dataclasses.replace(difference_at(a.image, pair, None, *_OTHER_VALUES), kind=kind))
        elif ours.kind == "array" and _may_be_rounding(a, b, pair):
            float_arrays.add(difference_at(a.image, pair, None, None, None).path)
        if ours.kind == "storage" and (
            partners.setdefault((True, pair.left), pair.right) != pair.right
            or partners.setdefault((False, pair.right), pair.left) != pair.left
        ):
            found.append(difference_at(a.image, pair, None, "<shared memory>", "<memory shared otherwise>"))
        _normalize(a, b, pair, with_storages=tensors is not None)
    for difference in compare(a.image, b.image):  # it compares the arrays that the images hold themselves
        is_floats = difference.kind in ("array", "pool") and difference.path in float_arrays
        found.append(dataclasses.replace(difference, kind=FLOATS) if is_floats else difference)
    if records[0] is not None and records[1] is not None:
        names = chain(
            _optimizer_differences(a, b, records[0], records[1]), pages.digest_differences(*records)
        )
        found += [Difference(name, FLOATS, *_OTHER_VALUES, ()) for name in names]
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
        and ReducedChildren.of(ours).state != ReducedChildren.of(theirs).state
    ):
        left, right = a.remaining(pair.left), b.remaining(pair.right)
        if left is not None and right is not None:
            a.restart(pair.left, left)
            b.restart(pair.right, right)
    for side, key in sides:
        node = side.table[key]
        if (
            node.kind == "storage"
            and node.meta
            and (not with_storages or StorageMeta(node.meta).form in _OWN_BYTES)
        ):
            side.table[key] = node._replace(meta=None)
        elif node.kind == "array" and (meta := ArrayMeta.of(node)).form == "stored":
            side.table[key] = node._replace(meta=meta.with_storage(None))
        elif node.kind == "generator" and node.children:
            side.normalize_exception(key)


def _pooled_form(side: _Snapshot, node: HeapNode) -> object:
    if node.kind != "large":
        return None
    digests = [PoolMeta.of(side.table[key]).digest for (key,) in BoxChildren.of(node).items]
    return column_orders(node), digests


def _same_values(a: _Snapshot, b: _Snapshot, pair: Pair) -> bool:
    """Return False if the pair is of tensors, arrays or storages that show different bytes."""
    if pair.left not in a.original or pair.right not in b.original:
        return True
    ours, theirs = a.original[pair.left], b.original[pair.right]
    if ours.kind == "tensor":
        return _same_tensor_values(a, ours, b, theirs)
    if ours.kind == "array":
        return _same_array_values(a, ours, b, theirs)
    if ours.kind == "storage" and pair.parent and a.table[pair.parent.left].kind not in ("tensor", "array"):
        return _same_bytes(a.row(ours.meta), b.row(theirs.meta), None)
    return True


def _may_be_rounding(a: _Snapshot, b: _Snapshot, pair: Pair) -> bool:
    """Return whether the pair is of floating-point tensors or arrays, whose values are not known to be far apart."""
    if pair.left not in a.original or pair.right not in b.original:
        return False
    ours, theirs = a.original[pair.left], b.original[pair.right]
    if ours.kind == "array":
        child = ArrayChildren.of(ours).dtype
        dtype = a.original[child[0]] if type(child) is list else None
        is_float = dtype is not None and dtype.kind == "value" and loads(dtype.meta).kind in "fc"
        return is_float and ArrayMeta.of(ours).shape == ArrayMeta.of(theirs).shape
    if ours.kind != "tensor":
        return False
    geometry = TensorMeta.of(ours).geometry
    item_type = dtype_named(geometry.dtype)
    if not item_type.is_floating_point or item_type.itemsize == 1:  # PyTorch cannot convert all of the latter
        return item_type.is_floating_point or item_type.is_complex
    view = _View.of_tensor(geometry.dtype, geometry.shape, geometry.strides, geometry.offset).normalized()
    values = []
    for side, node in ((a, ours), (b, theirs)):
        storage = side.storage_of(node)
        row = side.row(storage)
        # An optimizer may hold the gradient of a parameter that has no effect, which consists of rounding errors.
        is_own = row is not None and StorageMeta(storage).form in _OWN_BYTES
        if row is None or not is_own or row.content is None or view.end > row.size_bytes:
            return True
        items = _bytes_of(row).as_strided(*view).flatten().clone().view(item_type)
        values.append(items.double().nan_to_num(0.0, 0.0, 0.0))
    left, right = values
    is_far = (left - right).norm() > GRADIENT_LIMIT * max(left.norm(), right.norm())
    return not (is_far and len(left) >= _MIN_MEASURED_ITEMS)


def _same_tensor_values(a: _Snapshot, ours: HeapNode, b: _Snapshot, theirs: HeapNode) -> bool:
    meta = TensorMeta.of(ours)
    if meta.form != "dense" or meta.without_graph != TensorMeta.of(theirs).without_graph:
        return True  # `compare` reports other metadata, and the parts of other forms are pairs of their own
    geometry = meta.geometry
    view = _View.of_tensor(geometry.dtype, geometry.shape, geometry.strides, geometry.offset)
    return _same_bytes(a.row(a.storage_of(ours)), b.row(b.storage_of(theirs)), view)


def _same_array_values(a: _Snapshot, ours: HeapNode, b: _Snapshot, theirs: HeapNode) -> bool:
    meta = ArrayMeta.of(ours)
    other = ArrayMeta.of(theirs)
    if meta.form == "tensor" and meta == other:
        [dtype_key] = ArrayChildren.of(ours).dtype
        item_bytes = loads(a.original[dtype_key].meta).itemsize
        view = _View((*meta.shape, item_bytes), (*meta.strides, 1), meta.offset_bytes)
        return _same_bytes(a.row(a.storage_of(ours)), b.row(b.storage_of(theirs)), view)
    if meta.form == other.form == "stored":
        return _same_bytes(a.row(meta.storage), b.row(other.storage), None)
    return True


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
