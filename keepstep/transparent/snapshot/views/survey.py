"""`MemorySurvey`, which finds the owner of each view after a walk, or else reports the view.

A view of a dense array or of a tensor needs none of this, because its node refers to its base. Any other view has a
node with its own copy of the bytes. The `MemoryMap` tells a restore where to put that.
"""

from __future__ import annotations

import ctypes
import operator
import weakref
import zlib
from array import array
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Set
from dataclasses import dataclass
from itertools import chain, filterfalse
from typing import Any, NamedTuple

from keepstep.transparent import cpython
from keepstep.transparent.snapshot.images.memory_map import (
    BlockIndex,
    MappedView,
    MemoryMap,
    OwnedBlock,
    overlapping,
)
from keepstep.transparent.snapshot.images.nodes import HeapNode, links
from keepstep.transparent.snapshot.images.pages import pack
from keepstep.transparent.snapshot.large_data.bulk import Bulk
from keepstep.transparent.snapshot.large_data.pools import Content, ItemPool, PickledChunk, data_page
from keepstep.transparent.snapshot.modules import namespace_of, type_name
from keepstep.transparent.snapshot.views.buffers import (
    BufferType,
    MemorySource,
    base_of,
    blocks_of,
    buffer_type,
    is_borrowed,
    locate_view,
    source_of,
    with_bases,
)

_MAX_COMPARED_BYTES = 64 << 10
_MAX_STATE_DEPTH = 3
_IS_RESIZABLE = operator.methodcaller("resizable")
_UNKNOWN_OWNER = (MemorySource.OPAQUE, MemorySource.POINTER)
_NATIVE_CODE = "native code"


def _detached_reason(owner: str) -> str:
    """Return the omission for a view whose memory `owner` has too."""
    return (
        f"it shares memory with {owner}, and a restore may separate them. "
        "Keep a copy instead, or get the view anew wherever it is used"
    )


class WalkedHeap(NamedTuple):
    """A walk that has just ended. All its objects are alive.

    Attributes:
        left_out: The value of each dead variable that the walk has left out.
    """

    keys: Set[int]
    node: Callable[[int], HeapNode]
    left_out: Collection[object]


class _Bases(NamedTuple):
    """A result of `with_bases`. It has addresses, because references would add to the counts that are read."""

    keys: list[int]
    source: MemorySource

    @classmethod
    def of(cls, obj: object) -> _Bases:
        objects = with_bases(obj)
        return cls(list(map(id, objects)), source_of(objects))

    def are_private(self) -> bool:
        """Return whether only the view leads to its bases. The users of a storage are counted in C++ instead."""
        return all(
            _reference_count(key) == 1 and _type_at(key) is not BufferType.STORAGE for key in self.keys[1:]
        )


@dataclass(frozen=True, slots=True)
class _PooledViews:
    """The views among a pool's items.

    Attributes:
        page: Lists them.
        bases: The addresses of all their bases.
        foreign: One view for each last base whose memory is not plain.
        objects: The views, which keep their bases alive.
    """

    page: PickledChunk
    bases: set[int]
    foreign: list[tuple[MappedView, _Bases]]
    objects: list[Any]


class MemorySurvey:
    """The buffers of one heap. Kinds fill the lists in each walk, and `finish` reads them.

    Attributes:
        arrays: The arrays whose nodes have their bytes.
        files: The arrays whose files a restore maps again.
        kept: The large read-only views in whose place a replacement keeps its own, by key.
        ruled: The objects whose rules restore memory.
        omissions: Why a restore may separate a view from its owner, by the key of the view or of its pool.
        pages: The data pages that the last map needs.
    """

    def __init__(self, bulk: Bulk) -> None:
        self.arrays: list[Any] = []
        self.files: list[Any] = []
        self.kept: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self.storages: list[Any] = []
        self.ruled: list[Any] = []
        self.omissions: dict[int, str] = {}
        self.pages: list[bytes] = []
        self._bulk = bulk
        self._from_setup: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        # Storages that are the only way to their memory. They count as its owners for as long as they live.
        self._sole_storages: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._pooled: weakref.WeakKeyDictionary[ItemPool, _PooledViews | None] = weakref.WeakKeyDictionary()
        self._checksums: dict[int, tuple[weakref.ref[Any], int | None]] = {}

    def is_from_setup(self, obj: object) -> bool:
        """Return whether the first capture has asked this about `obj`."""
        if self._bulk.in_setup and type(obj).__weakrefoffset__:
            self._from_setup[id(obj)] = obj
        return self._from_setup.get(id(obj)) is obj

    def clear(self) -> None:
        """Let go of the objects of the last walk."""
        self.arrays = []
        self.files = []
        self.storages = []
        self.ruled = []

    def forget_pool(self, pool: ItemPool) -> None:
        """Have a pool's views listed again, because they have moved."""
        self._pooled.pop(pool, None)

    def finish(self, heap: WalkedHeap) -> MemoryMap:
        """Return the map of a walk, and set `omissions` and `pages`."""
        bases = self._find_views()
        pools = self._find_pools(heap)
        self.omissions = self._outdated_views(heap) if self.kept else {}
        self.pages = [pooled.page.page for pooled in pools.values() if pooled.page.page]
        if not bases and not pools:
            return MemoryMap([], [], {})
        views = {
            key: locate_view(obj, key)._replace(is_from_setup=self.is_from_setup(obj))
            for key, obj in zip(bases, _objects(bases), strict=True)
        }
        blocks = self._blocks_of_bases(bases, pools, heap)
        unowned = [(view, bases[key]) for key, view in views.items()]
        unowned += chain.from_iterable(pooled.foreign for pooled in pools.values())
        index = BlockIndex(blocks)
        unowned = [(view, found) for view, found in unowned if index.find(view) is None]
        # Only addresses tell the owner of these, as after `from_dlpack`. Most heaps have none, and skip the search.
        if unknown := [view for view, found in unowned if found.source in _UNKNOWN_OWNER]:
            index = BlockIndex(_blocks({*map(id, chain(self.arrays, self.storages))} - bases.keys()))
            blocks += set(filter(None, map(index.find, unknown)))
            unowned = [(view, found) for view, found in unowned if index.find(view) is None]
        self._report(unowned, pools, heap)
        for group in overlapping(view for view, _ in unowned if view.key in views):
            key = group[0].key
            if _type_at(key) is not BufferType.STORAGE or key in self.omissions:
                continue
            if len(group) == 1 and bases[key].are_private():
                self._sole_storages[key] = _object(key)
                blocks += _blocks([views.pop(key).key])
            elif _object(key).device.type != "cpu" and not all(view.is_from_setup for view in group):
                self.omissions[key] = _detached_reason("another tensor")
        return MemoryMap(
            blocks, list(views.values()), {key: pooled.page.digest for key, pooled in pools.items()}
        )

    def _outdated_views(self, heap: WalkedHeap) -> dict[int, str]:
        """Return an omission for each kept view whose owner a restore builds anew."""
        found = {}
        for key in heap.keys & set(self.kept):
            bases = _Bases.of(_object(key))
            last = bases.keys[-1]
            if (
                bases.source is not MemorySource.CONSTANT
                and last in heap.keys
                and heap.node(last).kind in ("reduced", "single")
            ):
                found[key] = _detached_reason(f"a {type_name(type(_object(last)))}")
        return found

    def _find_views(self) -> dict[int, _Bases]:
        """Return the walked objects whose memory something else may reach and change, by key."""
        candidates = [values for values in self.arrays if not values.flags.owndata]
        candidates += [
            storage
            for storage in filterfalse(_IS_RESIZABLE, self.storages)
            if id(storage) not in self._sole_storages and is_borrowed(storage)
        ]
        candidates += [
            obj
            for obj in self.ruled
            if buffer_type(type(obj)) is BufferType.CTYPES and "_wrapper" not in namespace_of(obj)
        ]
        views = {}
        for obj in candidates:
            bases = _Bases.of(obj)
            if _is_shared(obj, bases):
                views[id(obj)] = bases
            elif buffer_type(type(obj)) is BufferType.STORAGE:
                self._sole_storages[id(obj)] = obj
        return views

    def _find_pools(self, heap: WalkedHeap) -> dict[int, _PooledViews]:
        found = {}
        sealed = {}
        for pool in self._bulk.pools(Content.RECORDS, Content.SEALED):
            if pool not in self._pooled:
                self._pooled[pool] = _pooled_views(pool)
            if (pooled := self._pooled[pool]) is not None and id(pool) in heap.keys:
                found[id(pool)] = pooled
                if pool.content is Content.SEALED:
                    sealed[id(pool)] = heap.keys & pooled.bases
        # pandas copies an array that two frames share before it writes to it, but not once they have been pickled.
        holders = Counter(chain.from_iterable(sealed.values()))
        for key, walked in sealed.items():
            if not walked or any(holders[base] > 1 for base in walked):
                del found[key]
        return found

    def _blocks_of_bases(
        self, views: dict[int, _Bases], pools: dict[int, _PooledViews], heap: WalkedHeap
    ) -> list[OwnedBlock]:
        """Return the memory that rules restore, and that of the bases that the snapshot has."""
        bases = {key for found in views.values() for key in found.keys[1:]}
        walked = set(heap.keys & bases).union(*(heap.keys & pooled.bases for pooled in pools.values()))
        owners = walked.intersection(map(id, self.arrays + self.files)).union(map(id, self.ruled))
        owners.update(
            key
            for key in walked
            if _type_at(key) is BufferType.STORAGE or issubclass(type(_object(key)), bytearray | array)
        )
        blocks = _blocks(owners - views.keys())
        for pool in self._bulk.pools(Content.RECORDS):
            for key in pool.parts.index.keys() & (bases - walked):
                if _type_at(key) is BufferType.ARRAY and not _is_shared(
                    _object(key), _Bases.of(_object(key))
                ):
                    blocks += [
                        block._replace(key=id(pool), number=pool.parts.index[key]) for block in _blocks([key])
                    ]
        return blocks

    def _report(
        self, unowned: list[tuple[MappedView, _Bases]], pools: dict[int, _PooledViews], heap: WalkedHeap
    ) -> None:
        """Add an omission for each view without an owner, unless the script cannot tell it from a copy."""
        # Plain memory is only data. If no variable leads to its object, only the views matter, which stay together.
        foreign = [(view, bases) for view, bases in unowned if bases.source is not MemorySource.PLAIN]
        self._checksums = {
            view.key: self._checksums[view.key] for view, _ in foreign if view.key in self._checksums
        }
        if not foreign:
            return
        known = _known_references([bases for _, bases in foreign], heap)
        for view, bases in foreign:
            last = bases.keys[-1]
            view_type = _type_at(bases.keys[0])
            owner = None
            if view.is_from_setup and view_type is BufferType.CTYPES:
                pass  # such as a C library's variable, which is restored in place
            elif bases.source is MemorySource.SHARED_MAP:
                is_in_place = view.is_from_setup and view_type is BufferType.STORAGE
                owner = None if is_in_place else "a file or another process"
            elif bases.source is MemorySource.POINTER:
                owner = _NATIVE_CODE
            elif _type_at(last) is BufferType.STORAGE:
                pass  # an extension's result, or a loaded file: nothing tells of another user
            elif last in heap.keys:
                owner = None if _is_state_of(view.key, last, heap) else f"a {type_name(type(_object(last)))}"
            elif not any(last in pooled.bases for pooled in pools.values()) and (
                _reference_count(last) > known[last] or self._is_written_by_others(view.key)
            ):
                owner = _NATIVE_CODE
            if owner is not None:
                self.omissions[view.key] = _detached_reason(owner)

    def _is_written_by_others(self, key: int) -> bool:
        """Return whether a small read-only array has ever changed between two captures."""
        values = _object(key)
        if (
            _type_at(key) is not BufferType.ARRAY
            or values.flags.writeable
            or values.nbytes > _MAX_COMPARED_BYTES
        ):
            return False
        checksum = zlib.crc32(values.tobytes())
        reference, earlier = self._checksums.get(key, (None, None))
        has_changed = reference is not None and reference() is values and earlier != checksum
        self._checksums[key] = weakref.ref(values), None if has_changed else checksum
        return has_changed


def _objects(keys: Iterable[int]) -> list[Any]:
    return cpython.objects_at(array("Q", keys))


def _object(key: int) -> Any:
    return _objects([key])[0]


def _type_at(key: int) -> BufferType:
    return buffer_type(type(_object(key)))


def _reference_count(key: int) -> int:
    return ctypes.c_uint32.from_address(key).value


def _blocks(owners: Iterable[int]) -> list[OwnedBlock]:
    return [
        OwnedBlock(block.start, block.stop, id(owner), number)
        for owner in _objects(owners)
        for number, block in enumerate(blocks_of(owner))
        if block.start  # a storage on the meta device has no memory
    ]


def _is_shared(obj: Any, bases: _Bases) -> bool:
    """Return whether a write to the memory of `obj` may come from, or show in, another place."""
    if bases.source is MemorySource.CONSTANT:
        return False
    # The items of a strided array may overlap each other.
    is_strided = buffer_type(type(obj)) is BufferType.ARRAY and not obj.flags.forc and not obj.flags.owndata
    return bases.source is not MemorySource.PLAIN or is_strided or not bases.are_private()


def _known_references(views: list[_Bases], heap: WalkedHeap) -> Counter[int]:
    """Count the references to each last base that come from views and from dead variables."""
    dead = list(map(_Bases.of, filter(_has_dense_memory, heap.left_out)))
    referrers = {bases.keys[-2]: bases.keys[-1] for bases in views + dead if len(bases.keys) > 1}
    variables = list(map(id, heap.left_out))
    return Counter([*referrers.values(), *variables, *variables])  # `left_out` refers to each value too


def _has_dense_memory(obj: Any) -> bool:
    if type_name(type(obj)) == "torch.Tensor":
        return obj.is_cpu and str(obj.layout) == "torch.strided"
    return buffer_type(type(obj)) is BufferType.ARRAY


def _is_state_of(view: int, owner: int, heap: WalkedHeap) -> bool:
    """Return whether pickling `owner` has made the view, as it does for a tree of scikit-learn."""
    level = [owner] if heap.node(owner).kind == "reduced" else []
    for _ in range(_MAX_STATE_DEPTH):
        level = [link for key in level for link in links(heap.node(key))]
        if view in level:
            return True
    return False


def _pooled_views(pool: ItemPool) -> _PooledViews | None:
    """List the views in a pool. Of a sealed object, such as a frame, the script may view any array."""
    is_sealed = pool.content is Content.SEALED
    views = []
    objects = []
    keys: set[int] = set()
    foreign = {}
    for position, obj in pool.attached_buffers():
        is_tensor = buffer_type(type(obj)) is BufferType.TENSOR
        if not (
            _is_tensor_view(obj)
            if is_tensor
            else not obj.dtype.hasobject and (is_sealed or not obj.flags.owndata)
        ):
            continue
        bases = _Bases.of(obj)
        if obj.nbytes and (_is_shared(obj, bases) or (is_sealed and bases.source is MemorySource.PLAIN)):
            view = locate_view(obj, position)
            views.append(tuple(view))
            objects.append(obj)
            keys.update(bases.keys if is_sealed else bases.keys[1:])
            # An opaque base with one view and no other user holds the result of a native function.
            is_result = bases.source is MemorySource.OPAQUE and not is_tensor and bases.are_private()
            if bases.source is not MemorySource.PLAIN and not (is_sealed or is_result):
                foreign[bases.keys[-1]] = view._replace(key=id(pool)), bases
    if not views:
        return None
    return _PooledViews(data_page(zlib.compress(pack(views), 1)), keys, list(foreign.values()), objects)


def _is_tensor_view(tensor: Any) -> bool:
    if not _has_dense_memory(tensor):
        return False
    storage = base_of(tensor)
    return tensor.nbytes != storage.nbytes() or (
        is_borrowed(storage) and not _Bases.of(storage).are_private()
    )
