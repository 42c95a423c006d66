"""`ViewPlacement`, which gives each view of a restore its place in the memory of its restored owner."""

from __future__ import annotations

import ctypes
import sys
import zlib
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.images.comparison import paths
from keepstep.transparent.snapshot.images.fields import ArrayChildren, ArrayMeta, RuleChildren
from keepstep.transparent.snapshot.images.image import Image
from keepstep.transparent.snapshot.images.memory_map import (
    BlockIndex,
    MappedView,
    MemoryMap,
    OwnedBlock,
    PoolPage,
    overlapping,
)
from keepstep.transparent.snapshot.images.pages import unpack
from keepstep.transparent.snapshot.large_data.pools import Content, ItemPool, page_data
from keepstep.transparent.snapshot.views.buffers import (
    BufferType,
    MemorySource,
    base_of,
    blocks_of,
    buffer_type,
    is_private_memory,
    locate_view,
    may_export_memory,
    object_at,
    source_of,
    window,
    with_bases,
)

_ALIGNMENT = 64  # kernels may round differently at another alignment
_ARRAY_FIELD_BYTES = 56  # of PyArrayObject from `data` to `flags`, which is part of NumPy's ABI


class _Memory(NamedTuple):
    """Memory of this process. `shift` is what must be added to an address of the captured one."""

    owner: Any
    shift: int


class ViewPlacement:
    """The views of one restore. A view's node then writes the same bytes as its owner's, so their order is free.

    Args:
        own: This process's last capture.
        existing: This process's object for each node that is restored in place.
    """

    def __init__(self, image: Image, own: Image, existing: Mapping[int, Any]) -> None:
        self._image = image
        self._own = own
        self._existing = existing
        self._copies: set[int] = set()
        self._views: dict[int, MappedView] = {}
        self._pooled: dict[int, list[MappedView]] = {}
        # By the id of a view: its owner, or else the memory that it shares with other views.
        self._places: dict[int, OwnedBlock | _Memory] = {}
        self._own_views = {view.key for found in _maps(own) for view in found.views}
        for memory_map in _maps(image):
            self._add(memory_map)

    def _add(self, memory_map: MemoryMap) -> None:
        table = self._image.table
        self._copies.update(memory_map.copies)
        blocks = [block for block in memory_map.blocks if block.key in table]
        for key in memory_map.pooled_blocks.keys() & table.keys():
            blocks += (
                OwnedBlock(*row)._replace(key=key) for row in self._rows(memory_map.pooled_blocks[key])
            )
        index = BlockIndex(blocks)
        views = [view for view in memory_map.views if view.key in table]
        self._views.update((view.key, view) for view in views)
        own = {id(view): self._existing.get(view.key) for view in views if view.is_from_setup}
        for key in self._pools_to_place(memory_map, blocks):
            pooled = self._pooled[key] = list(map(MappedView._make, self._rows(memory_map.pooled_views[key])))
            views += pooled
            if (pool := self._existing.get(key)) is not None and pool.content is Content.RECORDS:
                buffers = dict(pool.attached_buffers())
                own.update((id(view), buffers.get(view.key)) for view in pooled)
        unowned = []
        for view in views:
            if (block := index.find(view)) is None:
                unowned.append(view)
            else:
                self._places[id(view)] = block
        for group in overlapping(unowned):
            memory = _own_memory(group, [own.get(id(view)) for view in group]) or self._new_memory(group)
            if memory is not None:
                self._places.update(dict.fromkeys(map(id, group), memory))

    def _rows(self, page: PoolPage) -> list[Any]:
        return unpack(zlib.decompress(page_data(self._image.data[page.digest])))

    def _pools_to_place(self, memory_map: MemoryMap, blocks: list[OwnedBlock]) -> list[int]:
        """Leave out the pools whose views the setup has put in place already. A dataset may have millions."""
        pages = {key: page for key, page in memory_map.pooled_views.items() if key in self._image.table}
        moving: list[MappedView | OwnedBlock | PoolPage] = [*memory_map.views]
        moving += (block for block in blocks if not self._stays(block.key))
        moving += (page for key, page in pages.items() if not self._stays(key))
        affected = []
        while found := [
            key
            for key, page in pages.items()
            if any(part.start < page.end and page.start < part.end for part in moving)
        ]:
            affected += found
            moving = [pages.pop(key) for key in found]
        return affected

    def _stays(self, key: int) -> bool:
        """Return whether a node keeps the memory that this process's setup has given to it."""
        node = self._image.table[key]
        if node.born != 1 or key not in self._existing:
            return False
        return self._existing[key].flags.owndata if node.kind == "array" else node.kind in ("pool", "storage")

    def _new_memory(self, group: list[MappedView]) -> _Memory | None:
        """Return memory for views whose owner is not in the snapshot, or None if copies will do."""
        first = group[0]
        node = self._image.table.get(first.key)
        is_strided = node is not None and node.kind == "array" and ArrayMeta.of(node).strides != first.strides
        if len(group) == 1 and not is_strided:
            return None
        memory = bytearray(max(view.end for view in group) - first.start + _ALIGNMENT)
        shift = cpython.buffer_address(memory) - first.start
        return _Memory(memory, shift + -shift % _ALIGNMENT)

    def _memory_of(self, view: MappedView, value: Callable[[Any], Any]) -> _Memory | None:
        place = self._places.get(id(view))
        if not isinstance(place, OwnedBlock):
            return place
        owner = value([place.key])
        number = place.number
        if type(owner) is ItemPool:
            owner = owner.parts.at(number)
            number = 0
        block = blocks_of(owner)[number]
        # A resume that merges the script's changes may have given the owner another size.
        return _Memory(owner, block.start - place.start) if view.end - place.start <= len(block) else None

    def view_for(self, key: int, existing: Any, value: Callable[[Any], Any]) -> Any:
        """Return the view into which a node is to be restored, or None if it has memory of its own.

        Args:
            existing: This process's object for the node, which is returned if it views the right memory.
            value: `RestoreContext.value`.
        """
        view = self._views.get(key)
        if view is None or (memory := self._memory_of(view, value)) is None:
            return None
        node = self._image.table[key]
        is_placed = existing is not None and _shift_of(existing, view) == memory.shift
        if node.kind == "storage":
            return existing if is_placed else _storage_at(memory, view)
        if node.kind != "array":  # an object of ctypes, which has a rule
            cls = value(RuleChildren.of(node).cls)
            return existing if is_placed else cls.from_buffer(_window(memory, view))
        children = ArrayChildren.of(node)
        cls = value(children.cls)
        dtype = value(children.dtype)
        shape = ArrayMeta.of(node).shape
        if is_placed and existing.flags.writeable and (existing.shape, existing.dtype) == (shape, dtype):
            return existing
        return _array_at(memory, view, cls, shape, dtype)

    def is_reusable(self, key: int, existing: Any) -> bool:
        """Return False for a view of the warm-up: restoring another object into it would overwrite its owner."""
        if key in self._copies:
            return False
        if id(existing) not in self._own_views or self._image.header.memory_maps is None:
            return True
        return base_of(existing) is None

    def may_be_viewed(self, own_key: int) -> bool:
        """Return whether a view that was restored in place may point into this process's object, without holding it."""
        is_pickled = self._own.table[own_key].kind in ("reduced", "single")
        return bool(self._own_views) and is_pickled and may_export_memory(type(object_at(own_key)))

    def move_pooled_views(self, value: Callable[[Any], Any]) -> list[ItemPool]:
        """Turn the copies that unpickling has made into views again. Returns the pools that have changed."""
        changed = {}
        for key, views in self._pooled.items():
            pool = value([key])
            buffers = dict(pool.attached_buffers())
            for view in views:
                obj = buffers.get(view.key)
                memory = self._memory_of(view, value)
                if obj is not None and memory is not None and _shift_of(obj, view) != memory.shift:
                    _move(obj, memory, view, with_items=memory is self._places[id(view)])
                    changed[key] = pool
        return list(changed.values())


def unrecorded_views(image: Image, own: Image) -> list[str]:
    """For a snapshot without memory maps, return an omission if this process has an array that it would copy."""
    for memory_map in _maps(own) if image.header.memory_maps is None else ():
        index = BlockIndex(memory_map.blocks)
        keys = [view.key for view in memory_map.views if view.strides and index.find(view)]
        for path in paths(own.header.root, own.table.__getitem__, keys).values():
            return [
                f"{path}: an earlier release has saved this view as a copy, which no longer follows its owner"
            ]
    return []


def _maps(image: Image) -> list[MemoryMap]:
    return list(map(MemoryMap.from_stored, image.header.memory_maps or ()))


def _shift_of(obj: Any, view: MappedView) -> int | None:
    """Return how far `obj` is from the captured view, or None if its items are laid out differently."""
    own = locate_view(obj)
    is_alike = own.strides == view.strides and own.end - own.start == view.end - view.start
    return own.start - view.start if is_alike else None


def _own_memory(group: list[MappedView], objects: list[Any]) -> _Memory | None:
    """Return the memory that this process's setup has given to these views. Native code may still use it."""
    known = [(view, obj) for view, obj in zip(group, objects, strict=True) if obj is not None]
    shifts = {_shift_of(obj, view) for view, obj in known}
    if len(shifts) != 1 or (shift := shifts.pop()) is None:
        return None
    covered, *apart = overlapping(view for view, _ in known)
    if (
        apart
        or covered[0].start > group[0].start
        or max(view.end for view in covered) < max(view.end for view in group)
    ):
        return None
    view, obj = known[0]
    if buffer_type(type(obj)) is not BufferType.ARRAY or source_of(with_bases(obj)) is MemorySource.PLAIN:
        return _Memory(obj, shift)
    # A restore, which may be a drill's, must not write to the memory of a running rank.
    is_writable = obj.flags.writeable and view.is_from_setup and is_private_memory(view.start + shift)
    return _Memory(obj, shift) if is_writable else None


def _window(memory: _Memory, view: MappedView) -> Any:
    # Like the script's own view, a memoryview keeps the owner from being resized.
    is_resizable = buffer_type(type(memory.owner)) is BufferType.BYTES
    return window(view.start + memory.shift, memoryview(memory.owner) if is_resizable else memory.owner)


def _array_at(memory: _Memory, view: MappedView, cls: Any, shape: Any, dtype: Any) -> Any:
    new = sys.modules["numpy"].ndarray.__new__
    return new(cls, shape, dtype, _window(memory, view), view.address - view.start, view.strides)


def _storage_at(memory: _Memory, view: MappedView) -> Any:
    size_bytes = view.end - view.start
    if buffer_type(type(memory.owner)) is BufferType.STORAGE and memory.owner.device.type != "cpu":
        offset = view.start + memory.shift - memory.owner.data_ptr()
        return memory.owner[offset : offset + size_bytes]
    torch = sys.modules["torch"]
    return torch.frombuffer(_window(memory, view), dtype=torch.uint8, count=size_bytes).untyped_storage()


def _move(obj: Any, memory: _Memory, view: MappedView, *, with_items: bool) -> None:
    """Make an array, a record or a tensor view other memory, and keep its identity."""
    if buffer_type(type(obj)) is BufferType.TENSOR:
        strides = [stride // obj.element_size() for stride in view.strides]
        moved = obj.new_empty(0).set_(_storage_at(memory, view), 0, obj.shape, strides)
        if with_items:
            distinct = tuple(slice(None if stride else 1) for stride in strides)
            moved[distinct] = obj[distinct]
        obj.data = moved
        return
    moved = _array_at(memory, view, sys.modules["numpy"].ndarray, obj.shape, obj.dtype)
    if with_items:
        moved[...] = obj
    moved.flags.writeable = obj.flags.writeable
    if buffer_type(type(obj)) is BufferType.RECORD:
        moved = moved[()]
    # NumPy cannot assign an array's memory, so the two objects exchange their fields.
    size_bytes = min(_ARRAY_FIELD_BYTES, type(moved).__basicsize__ - object.__basicsize__)
    fields = cpython.native_fields(obj)
    ctypes.memmove(id(obj) + object.__basicsize__, cpython.native_fields(moved), size_bytes)
    ctypes.memmove(id(moved) + object.__basicsize__, fields, size_bytes)
    cpython.leak(moved)  # a library may still point to the old memory
