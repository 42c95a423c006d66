"""Kinds for plain data: containers and ordinary instances, large or not, and the pools of the large ones."""

from __future__ import annotations

import math
from array import array
from collections import OrderedDict, deque
from collections.abc import Sequence
from itertools import chain
from typing import Any

from keepstep.transparent.process import cpython
from keepstep.transparent.process.cpython import EMPTY
from keepstep.transparent.snapshot.images.fields import (
    BoxChildren,
    BoxMeta,
    HistoryChildren,
    HistoryState,
    PoolMeta,
    column_orders,
    only_child,
    variable_names,
)
from keepstep.transparent.snapshot.images.image import DIGEST_BYTES
from keepstep.transparent.snapshot.images.nodes import HeapNode, is_inline
from keepstep.transparent.snapshot.kinds.base import (
    UNREAD,
    CaptureContext,
    Description,
    ObjectKind,
    RestoreContext,
    Scope,
    Validity,
)
from keepstep.transparent.snapshot.kinds.namespaces import describe_namespace
from keepstep.transparent.snapshot.kinds.owning_globals import owning_global_of
from keepstep.transparent.snapshot.large_data.blocks import HistoryBlock, decode_block
from keepstep.transparent.snapshot.large_data.bulk import FULL_CHECKS, LARGE, Column, Tracked
from keepstep.transparent.snapshot.large_data.histories import ContainerHistory
from keepstep.transparent.snapshot.large_data.pools import Content, ItemPool, PickledChunk, loads, page_data
from keepstep.transparent.snapshot.layout import BASES, InstanceLayout, layout_of


def _layout(cls: type) -> InstanceLayout:
    layout = layout_of(cls)
    assert layout is not None
    return layout


def describe_columns(tracked: Tracked) -> tuple[tuple[bytes | None, ...], list[ItemPool], tuple[bytes, ...]]:
    """Return the digests of the columns' orders, their pools, and the pages of those orders."""
    orders = [column.order for column in tracked.columns]
    return (
        tuple(None if order is None else order.digest for order in orders),
        [column.pool for column in tracked.columns],
        tuple(order.page for order in orders if order is not None and order.page is not None),
    )


def restore_columns(
    orders: Sequence[bytes | None], pools: Sequence[Any], restore: RestoreContext
) -> list[Column]:
    """The inverse of `describe_columns`."""
    columns = []
    for digest, pool in zip(orders, restore.values(pools), strict=True):
        if digest is None:
            columns.append(Column(pool.items, pool))
        else:
            page = restore.image.data[digest]
            order = array("I", bytes(page_data(page)))
            columns.append(
                Column(list(map(pool.items.__getitem__, order)), pool, PickledChunk(digest, len(page), page))
            )
    return columns


class Box(ObjectKind):
    """An object that has an `InstanceLayout`.

    The items of a large one are in columns, each with a pool. Those of a history are in blocks, except for the newest.
    """

    def watches(self, obj: Any, capture: CaptureContext) -> bool:
        if id(obj) in capture.bulk.histories.tracked:
            return False
        if capture.detach is not None:
            return True
        return _layout(type(obj)).length(obj) < LARGE or id(obj) in capture.bulk.exact

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        cls: Any = type(obj)
        if cls is dict and (namespace := describe_namespace(obj, capture)) is not None:
            return namespace
        if cls is tuple and is_inline(obj):
            return Description("plain", "", obj, validity=Validity.PINNED)
        layout = _layout(cls)
        meta = (layout.base.__name__, layout.slot_names)
        head, owning_global = layout.head(obj), owning_global_of(obj)
        if (history := capture.bulk.history_of(obj, layout)) is not None:
            children = [*head, *history.blocks.values(), *history.items_from(history.sealed_items)]
            return Description(
                "history",
                layout.name,
                (*meta, None, tuple(history.state)),
                children,
                owning_global=owning_global,
            )
        if not self.watches(obj, capture) and (tracked := _track(obj, layout, capture)) is not None:
            orders, pools, pages = describe_columns(tracked)
            large = (*meta, tracked.shape, orders)
            return Description(
                "large", layout.name, large, head + pools, owning_global=owning_global, pages=pages
            )
        capture.bulk.tracked.pop(id(obj), None)
        children = head + layout.items(obj)
        return Description(
            "box", layout.name, (*meta, layout.shape(obj)), children, Validity.REFERENTS, owning_global
        )

    def needs(self, node: HeapNode) -> Sequence[Any]:
        children = BoxChildren.of(node)
        if node.kind == "large" or _layout(BASES[BoxMeta.of(node).base]).is_immutable:
            return [children.cls, *children.items]
        return [children.cls]

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> Any:
        meta = BoxMeta.of(node)
        children = BoxChildren.of(node)
        layout = _layout(restore.value(children.cls) or BASES[meta.base])
        items = _items(node, children, restore)[0] if layout.is_immutable else []
        reusable = existing is not None and type(existing) is layout.cls
        if reusable and layout.is_immutable:
            reusable = node.owning_global is not None or cpython.same_items(layout.items(existing), items)
        elif reusable and layout.base is deque:
            reusable = existing.maxlen == meta.shape
        return existing if reusable else layout.create(items, meta.shape)

    def fill(self, obj: Any, node: HeapNode, restore: RestoreContext) -> None:
        shape = BoxMeta.of(node).shape
        children = BoxChildren.of(node)
        items, columns = _items(node, children, restore)
        layout = _layout(type(obj))
        layout.fill(obj, restore.values(children.head), items)
        if layout.is_set and shape is not None:
            cpython.write_set_table(obj, _own_items(obj, layout, items), shape)
        # The next capture must describe the object in the same way.
        restore.bulk.forget({id(obj)})
        if node.kind == "history":
            if not restore.is_first_fill:
                blocks = restore.values(HistoryChildren.of(node).blocks)
                restore.bulk.histories.restore(ContainerHistory(obj, layout), HistoryState.of(node), blocks)
        elif columns:
            restore.bulk.tracked[id(obj)] = Tracked(columns, shape=shape)
        elif layout.length(obj) >= LARGE:
            restore.bulk.exact.add(id(obj))


def _own_items(obj: Any, layout: InstanceLayout, items: list[Any]) -> list[Any]:
    """A frozenset got its items when it was created, and inline ones are new objects each time."""
    if layout.base is set:
        return items
    own = {item: item for item in layout.items(obj) if is_inline(item)}
    return [own.get(item, item) if is_inline(item) else item for item in items]


def _track(obj: Any, layout: InstanceLayout, capture: CaptureContext) -> Tracked | None:
    tracked = capture.bulk.tracked.get(id(obj))
    version = cpython.dict_version(obj) if layout.is_mapping and layout.base is not OrderedDict else 0
    if tracked is not None:
        if version and version == tracked.version:
            return tracked
        is_sequence = layout.base in (list, tuple) and len(tracked.columns) == 1
        if is_sequence and cpython.same_items(obj, tracked.columns[0].items):
            return tracked
    items = layout.items(obj)
    if tracked is not None and layout.is_set and cpython.same_items(items, tracked.columns[0].items):
        return tracked
    sequences = [items[::2], items[1::2]] if layout.is_mapping else [items]
    has_grown = capture.has_grown(id(obj)) or id(obj) in capture.bulk.histories.rejected
    tracked = capture.bulk.track(id(obj), sequences, has_grown=has_grown)
    if tracked is not None:
        tracked.version = version
        # A replacement has built a large set of the first capture in the same way.
        tracked.shape = None if layout.is_set and capture.bulk.in_setup else layout.shape(obj)
    return tracked


def _items(node: HeapNode, children: BoxChildren, restore: RestoreContext) -> tuple[list[Any], list[Column]]:
    """Return the items of a container, and its columns if it is large."""
    if node.kind == "box":
        return restore.values(children.items), []
    if node.kind == "history":
        history = HistoryChildren.of(node)
        blocks = restore.values(history.blocks)
        newest_items = restore.values(history.newest_items)
        return [*chain.from_iterable(block.items for block in blocks), *newest_items], []
    columns = restore_columns(column_orders(node), children.items, restore)
    if len(columns) == 1:
        return columns[0].items, columns
    return list(chain.from_iterable(zip(columns[0].items, columns[1].items, strict=True))), columns


class Blocks(ObjectKind):
    """A `HistoryBlock`. `meta` is the digest of its page."""

    def describe(self, obj: HistoryBlock, capture: CaptureContext) -> Description:
        digest = obj.page[1 : 1 + DIGEST_BYTES]
        return Description("block", "entries", digest, obj.children, Validity.PINNED, pages=(obj.page,))

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> HistoryBlock:
        assert restore.bulk.reducer is not None
        return decode_block(
            restore.image.data[node.meta], restore.values(node.children), restore.bulk.reducer
        )


class Pooled(ObjectKind):
    """An `ItemPool`. A replacement uses its own if that has the same digest.

    Its children are the detached items, which a restore puts back like any other aliases.
    """

    def describe(self, obj: ItemPool, capture: CaptureContext) -> Description:
        pages = obj.pages
        meta = (obj.digest, obj.content.value, obj.step, tuple(page[1 : 1 + DIGEST_BYTES] for page in pages))
        detached = [obj.items[position] for position in obj.detached_positions()]
        return Description(
            "pool", "data", (*meta, *obj.detached), detached, Validity.PINNED, pages=pages, native=not pages
        )

    def needs(self, node: HeapNode) -> Sequence[Any]:
        return ()

    def why_not_buildable(self, node: HeapNode) -> str | None:
        if PoolMeta.of(node).page_digests:
            return None
        return "this data is too large for a snapshot, and the script's start-up has not built the same"

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> ItemPool:
        meta = PoolMeta.of(node)
        digests = meta.page_digests
        detached = meta.detached
        if existing is not None and set(detached).issuperset(existing.detached):
            # Without a guard, only these checks show that a small pool is cheap enough to check at every step.
            needs_timing = bool(digests) and math.isinf(existing.cost_s)
            if restore.image.header.number >= node.born + FULL_CHECKS and not needs_timing:
                existing.checks = 0  # the captured process has made them
            return existing.detach(detached) if detached else existing
        if not digests:
            raise ValueError(self.why_not_buildable(node))
        pages = [restore.image.data[digest] for digest in digests]
        items = [item for page in pages for item in loads(page_data(page))]
        reducer = restore.bulk.reducer if meta.content == "records" else None
        pool = ItemPool(Content(meta.content), items, meta.step, reducer)
        pool.chunks = [
            PickledChunk(digest, len(page), page) for digest, page in zip(digests, pages, strict=True)
        ]
        pool.rebase()
        pool.checks = FULL_CHECKS
        return pool.detach(detached) if detached else pool


class Single(ObjectKind):
    """A long text or a native object that is the only item of a pool. `meta` is whether it keeps changing."""

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        if is_inline(obj):
            return Description("plain", "", obj, validity=Validity.PINNED)
        return describe_single(obj, Content.FROZEN, capture)

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> Any:
        pool = restore.value(only_child(node))
        restore.bulk.tracked[id(pool.items[0])] = Tracked([Column(pool.items, pool)])
        if node.meta:
            restore.bulk.exact.add(id(pool.items[0]))
        return pool.items[0]


def describe_single(obj: object, content: Content, capture: CaptureContext) -> Description:
    """Describe an object by its pickle."""
    validity = Validity.PINNED if content is Content.FROZEN else Validity.CAPTURE
    pool = capture.bulk.single(obj, content)
    return Description("single", type(obj).__name__, id(obj) in capture.bulk.exact, [pool], validity)


class Markers(ObjectKind):
    """EMPTY and UNREAD."""

    def describe(self, obj: Any, capture: CaptureContext) -> Description:
        return Description("marker", "empty" if obj is EMPTY else "unread", validity=Validity.PINNED)

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> Any:
        return EMPTY if node.name == "empty" else UNREAD


class Scopes(ObjectKind):
    """A `Scope`."""

    def describe(self, obj: Scope, capture: CaptureContext) -> Description:
        return Description("scope", obj.name, tuple(obj.values), list(obj.values.values()))

    def needs(self, node: HeapNode) -> Sequence[Any]:
        return ()

    def create(self, node: HeapNode, existing: Any, restore: RestoreContext) -> Scope:
        return Scope(node.name, {})

    def fill(self, obj: Scope, node: HeapNode, restore: RestoreContext) -> None:
        obj.values.update(zip(variable_names(node), restore.values(node.children), strict=True))
