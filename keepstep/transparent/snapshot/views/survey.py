"""`MemorySurvey`, which finds the owner of each view after a walk, or else reports the view.

A view of a dense array or of a tensor needs none of this, because its node refers to its base. Any other view has a
node with its own copy of the bytes. The `MemoryMap` tells a restore where to put that.
"""

from __future__ import annotations

import operator
import weakref
import zlib
from array import array
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Set
from itertools import chain, filterfalse
from typing import Any, NamedTuple

from keepstep.transparent.process import cpython
from keepstep.transparent.snapshot.images.memory_map import (
    BlockIndex,
    MappedView,
    MemoryMap,
    OwnedBlock,
    overlapping,
)
from keepstep.transparent.snapshot.images.nodes import HeapNode, links
from keepstep.transparent.snapshot.large_data.bulk import Bulk
from keepstep.transparent.snapshot.large_data.pools import Content
from keepstep.transparent.snapshot.modules import namespace_of, type_name
from keepstep.transparent.snapshot.views.buffers import (
    BaseChain,
    BufferType,
    MemorySource,
    blocks_of,
    buffer_type,
    is_borrowed_storage,
    locate_view,
    may_export_memory,
    object_at,
    reference_count,
    window,
)
from keepstep.transparent.snapshot.views.pooled import PoolSurvey

_MAX_COPIED_CONSTANT_BYTES = 64 << 20
_MAX_COMPARED_BYTES = 4 << 10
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


class MemorySurvey:
    """The buffers of one heap. Kinds fill the lists in each walk, and `finish` reads them.

    Attributes:
        arrays: The arrays whose nodes have their bytes.
        files: The arrays whose files a restore maps again.
        kept: The large read-only views in whose place a replacement keeps its own, by key.
        pickled: The objects that are captured by pickling.
        with_rule: The objects whose rules restore memory.
        viewed: The addresses of the bases of the walked views, and of those in new pools.
        omissions: Why a restore may separate a view from its owner, by the key of the view or of its pool.
    """

    def __init__(self, bulk: Bulk) -> None:
        self.arrays: list[Any] = []
        self.files: list[Any] = []
        self.kept: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self.storages: list[Any] = []
        self.pickled: list[Any] = []
        self.with_rule: list[Any] = []
        self.omissions: dict[int, str] = {}
        self.viewed: list[Set[int]] = []
        self.pools = PoolSurvey()
        self._bulk = bulk
        self._from_setup: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        # Storages that are the only way to their memory. They count as its owners for as long as they live.
        self._sole_storages: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._copies: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._has_exporter = False  # whether a pickled object may own the memory of an opaque view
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
        self.pickled = []
        self.with_rule = []

    def finish(self, heap: WalkedHeap) -> MemoryMap:
        """Return the map of a walk, and set `viewed` and `omissions`."""
        pools = self.pools
        pools.update(self._bulk.pools(Content.RECORDS, Content.SEALED), heap.keys)
        bases = self._find_views()
        bases.update((key, BaseChain.of(object_at(key))) for key in pools.walked_storages(heap.keys))
        viewed = {key for found in bases.values() for key in found.keys[1:]}
        self.viewed = list(filter(None, [viewed, *pools.new_bases]))
        self.omissions = self._outdated_views(heap) if self.kept else {}
        copies = [key for key in self._copies if key in heap.keys] if self._copies else []
        if not bases and not pools.viewers:
            return MemoryMap([], [], {}, {}, copies)
        self._has_exporter = any(map(may_export_memory, map(type, self.pickled)))
        views = {
            key: locate_view(obj, key, is_from_setup=self.is_from_setup(obj))
            for key, obj in zip(bases, _objects(bases), strict=True)
        }
        blocks = self._blocks_of_bases(bases, heap)
        unowned = [(view, bases[key]) for key, view in views.items()]
        unowned += chain.from_iterable(pooled.foreign for pooled in pools.viewers.values())
        index = BlockIndex(blocks)
        unowned = [(view, found) for view, found in unowned if index.find(view) is None]
        # Only addresses tell the owner of these, as after `from_dlpack`. Most heaps have none, and skip the search.
        if unknown := [view for view, found in unowned if found.source in _UNKNOWN_OWNER]:
            index = BlockIndex(_blocks(self._possible_owners() - bases.keys()))
            blocks += set(filter(None, map(index.find, unknown)))
            unowned = [(view, found) for view, found in unowned if index.find(view) is None]
        self._report(unowned, heap)
        for group in overlapping(view for view, _ in unowned if view.key in views):
            key = group[0].key
            if _type_at(key) is not BufferType.STORAGE or key in self.omissions or key in self._checksums:
                continue
            if len(group) == 1 and bases[key].are_private():
                self._sole_storages[key] = object_at(key)
                del views[key]
                blocks += _blocks([key])
            elif object_at(key).device.type != "cpu" and not all(view.is_from_setup for view in group):
                self.omissions[key] = _detached_reason("another tensor")
        return MemoryMap(blocks, list(views.values()), pools.block_entries(), pools.view_entries(), copies)

    def _possible_owners(self) -> set[int]:
        """Return the keys of the buffers whose nodes restore their bytes."""
        plain = (obj for obj in self.pickled if issubclass(type(obj), bytearray | array))
        return set(map(id, chain(self.arrays, self.storages, plain)))

    def _outdated_views(self, heap: WalkedHeap) -> dict[int, str]:
        """Return an omission for each kept view whose owner a restore builds anew."""
        found = {}
        for key in heap.keys & set(self.kept):
            bases = BaseChain.of(object_at(key))
            last = bases.keys[-1]
            if (
                bases.source is not MemorySource.CONSTANT
                and last in heap.keys
                and heap.node(last).kind in ("reduced", "single")
            ):
                found[key] = _detached_reason(f"a {type_name(type(object_at(last)))}")
        return found

    def _find_views(self) -> dict[int, BaseChain]:
        """Return the walked objects whose memory something else may reach and change, by key."""
        candidates = [values for values in self.arrays if not values.flags.owndata]
        candidates += [
            storage
            for storage in filterfalse(_IS_RESIZABLE, self.storages)
            if id(storage) not in self._sole_storages and is_borrowed_storage(storage)
        ]
        candidates += [
            obj
            for obj in self.with_rule
            if buffer_type(type(obj)) is BufferType.CTYPES and "_wrapper" not in namespace_of(obj)
        ]
        views = {}
        for obj in candidates:
            bases = BaseChain.of(obj)
            # The items of a strided array may overlap each other.
            is_strided = buffer_type(type(obj)) is BufferType.ARRAY and not obj.flags.forc
            if bases.is_shared() or (is_strided and bases.source is MemorySource.PLAIN):
                views[id(obj)] = bases
            elif buffer_type(type(obj)) is BufferType.STORAGE:
                self._sole_storages[id(obj)] = obj
                # In the place of a batch, the warm-up has another part of the read-only file.
                is_batch = not self._bulk.in_setup and obj.nbytes() <= _MAX_COPIED_CONSTANT_BYTES
                if is_batch and bases.source is MemorySource.CONSTANT:
                    self._copies[id(obj)] = obj
        return views

    def _blocks_of_bases(self, views: dict[int, BaseChain], heap: WalkedHeap) -> list[OwnedBlock]:
        """Return the memory that rules restore, and that of the bases that the snapshot has."""
        bases = {key for found in views.values() for key in found.keys}
        walked = set(heap.keys & bases).union(
            *(heap.keys & pooled.bases for pooled in self.pools.viewers.values())
        )
        owners = walked & self._possible_owners().union(map(id, self.files))
        owners = owners.union(map(id, self.with_rule)) - views.keys()
        # A walked array that a pool has too is restored by its node.
        pooled = bases.difference(owners, map(id, self.arrays))
        return _blocks(owners) + self.pools.blocks_of(pooled)

    def _report(self, unowned: list[tuple[MappedView, BaseChain]], heap: WalkedHeap) -> None:
        """Add an omission for each view without an owner, unless the script cannot tell it from a copy."""
        # Plain memory is only data. If no variable leads to its object, only the views matter, which stay together.
        foreign = [(view, bases) for view, bases in unowned if bases.source is not MemorySource.PLAIN]
        self._checksums = {
            view.key: self._checksums[view.key] for view, _ in foreign if view.key in self._checksums
        }
        if not foreign:
            return
        known = _known_references([bases for _, bases in foreign], self.pools, heap)
        for view, bases in foreign:
            if (owner := self._other_user(view, bases, known[bases.keys[-1]], heap)) is not None:
                self.omissions[view.key] = _detached_reason(owner)

    def _other_user(
        self, view: MappedView, bases: BaseChain, known_references: int, heap: WalkedHeap
    ) -> str | None:
        """Name who else has the memory of a view, or return None if nothing shows that anyone does."""
        last = bases.keys[-1]
        setup_type = _type_at(view.key) if view.is_from_setup else None
        # A ctypes object or a storage of the setup is restored in place, into the replacement's C variable or map.
        if setup_type is BufferType.CTYPES:
            return None
        if bases.source is MemorySource.SHARED_MAP:
            return None if setup_type is BufferType.STORAGE else "a file or another process"
        if bases.source is MemorySource.POINTER:
            return _NATIVE_CODE
        if _type_at(last) is BufferType.STORAGE:
            return None  # it has a deleter, like an extension's result or a loaded file, and no count to read
        if last in heap.keys:
            return None if _is_state_of(view.key, last, heap) else f"a {type_name(type(object_at(last)))}"
        return (
            _NATIVE_CODE
            if reference_count(last) > known_references or self._seems_written_by_others(view)
            else None
        )

    def _seems_written_by_others(self, view: MappedView) -> bool:
        """Return whether a view has ever changed between two captures, unless only the script can have written it."""
        obj = object_at(view.key)
        view_type = buffer_type(type(obj))
        is_read_only = view_type is BufferType.ARRAY and not obj.flags.writeable
        if not (is_read_only or (self._has_exporter and view_type in (BufferType.ARRAY, BufferType.STORAGE))):
            return False
        checksum = zlib.crc32(window(view.start, None)[: min(view.end - view.start, _MAX_COMPARED_BYTES)])
        reference, earlier = self._checksums.get(view.key, (None, None))
        has_changed = reference is not None and reference() is obj and earlier != checksum
        self._checksums[view.key] = weakref.ref(obj), None if has_changed else checksum
        return has_changed


def _objects(keys: Iterable[int]) -> list[Any]:
    return cpython.objects_at(array("Q", keys))


def _type_at(key: int) -> BufferType:
    return buffer_type(type(object_at(key)))


def _blocks(owners: Iterable[int]) -> list[OwnedBlock]:
    return [
        OwnedBlock(block.start, block.stop, id(owner), number)
        for owner in _objects(owners)
        for number, block in enumerate(blocks_of(owner))
        if block.start  # a storage on the meta device has no memory
    ]


def _known_references(views: list[BaseChain], pools: PoolSurvey, heap: WalkedHeap) -> Counter[int]:
    """Count the references to the last bases of `views` that come from any view or from dead variables."""
    referrers: dict[int, int] = {}
    for bases in chain(views, map(BaseChain.of, filter(_has_dense_memory, heap.left_out))):
        referrers.update(bases.last_reference())
    variables = list(map(id, heap.left_out))
    counts = Counter(variables + variables)  # `left_out` refers to each value too
    for last in set(referrers.values()):
        for pooled in pools.viewers.values():
            referrers.update(dict.fromkeys(pooled.referrers.get(last, ()), last))
    return counts + Counter(referrers.values())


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
