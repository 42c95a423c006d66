"""`PoolSurvey`, which lists the views and the owners among the items of pools. Each pool is read only once."""

from __future__ import annotations

import weakref
import zlib
from collections import Counter
from collections.abc import Sequence, Set
from itertools import chain
from typing import Any

from keepstep.transparent.snapshot.images.memory_map import MappedView, OwnedBlock, PoolPage
from keepstep.transparent.snapshot.images.pages import pack
from keepstep.transparent.snapshot.large_data.pools import Content, ItemPool, data_page
from keepstep.transparent.snapshot.views.buffers import (
    BaseChain,
    BufferType,
    MemorySource,
    buffer_type,
    has_one_tensor,
    locate_view,
    reference_count,
)


class _Listing:
    """The page of some views or blocks, and its entry in a map."""

    def __init__(self, rows: Sequence[MappedView] | Sequence[OwnedBlock]) -> None:
        self.chunk = data_page(zlib.compress(pack(list(map(tuple, rows))), 1))
        self.entry = PoolPage(min(row.start for row in rows), max(row.end for row in rows), self.chunk.digest)


class PooledBuffers:
    """The arrays and tensors of one pool.

    Attributes:
        bases: The addresses of the bases of its views.
        foreign: One view for each last base whose memory native code may share. Its key is the pool's.
        referrers: By the address of each foreign last base, those of the views and bases that refer to it.
        storages: The position of each tensor that has a storage to itself, by the address of that.
    """

    def __init__(self, pool: ItemPool) -> None:
        self.bases: set[int] = set()
        self.referrers: dict[int, set[int]] = {}
        self.storages: dict[int, int] = {}
        self._kept: list[Any] = []  # so that the addresses stay valid
        is_sealed = pool.content is Content.SEALED
        views = []
        foreign = {}
        for position, obj in pool.attached_buffers():
            if (bases := self._bases_of_view(obj, position, is_sealed=is_sealed)) is None:
                continue
            views.append(locate_view(obj, position))
            is_base = is_sealed or bases.keys[0] != id(obj)  # the chain of a tensor starts at its storage
            self.bases.update(bases.keys if is_base else bases.keys[1:])
            if bases.source is not MemorySource.PLAIN and not is_sealed:
                foreign[bases.keys[-1]] = views[-1]._replace(key=id(pool)), bases
                self.referrers.setdefault(bases.keys[-1], set()).update(bases.last_reference())
        self.listing = _Listing(views) if views else None
        # An opaque base that only these views refer to holds the result of a native function.
        self.foreign = [
            (view, bases)
            for last, (view, bases) in foreign.items()
            if bases.source is not MemorySource.OPAQUE
            or reference_count(last) > len(self.referrers[last]) > 0
        ]

    def _bases_of_view(self, obj: Any, position: int, *, is_sealed: bool) -> BaseChain | None:
        """Return None unless `obj` counts as a view, as all arrays of a sealed object such as a frame do."""
        if buffer_type(type(obj)) is BufferType.TENSOR:
            if is_sealed or not obj.nbytes:
                return None
            storage = obj.untyped_storage()
            is_whole = obj.is_contiguous() and obj.nbytes == storage.nbytes() and has_one_tensor(storage)
            if is_whole and (storage.resizable() or not BaseChain.of(storage).is_shared()):
                self.storages[id(storage)] = position
                return None
            obj = storage
        elif obj.dtype.hasobject or not obj.nbytes or (_is_owner(obj) and not is_sealed):
            return None
        self._kept.append(obj)
        bases = BaseChain.of(obj)
        return None if bases.source is MemorySource.CONSTANT else bases


def _is_owner(obj: Any) -> bool:
    """Return whether a part of a pool has memory of its own, whose layout unpickling keeps."""
    if buffer_type(type(obj)) not in (BufferType.ARRAY, BufferType.RECORD):
        return buffer_type(type(obj)) is BufferType.BYTES
    if obj.flags.owndata or not obj.flags.forc:
        return bool(obj.flags.forc)
    bases = BaseChain.of(obj)
    return bases.source is MemorySource.PLAIN and bases.are_private()


class PoolSurvey:
    """The buffers in the pools of one heap.

    Attributes:
        viewers: The pools whose views a restore must place, by key.
        new_bases: `PooledBuffers.bases` of the pools that the last update has read.
    """

    def __init__(self) -> None:
        self.viewers: dict[int, PooledBuffers] = {}
        self.new_bases: list[set[int]] = []
        self._buffers: weakref.WeakKeyDictionary[ItemPool, PooledBuffers] = weakref.WeakKeyDictionary()
        self._records: dict[ItemPool, PooledBuffers] = {}
        self._viewed: dict[int, _Listing] = {}  # by a pool's key: its blocks that the items of pools view

    def forget(self, pool: ItemPool) -> None:
        """Have a pool read again, because a restore has changed its objects."""
        self._buffers.pop(pool, None)

    def update(self, pools: list[ItemPool], keys: Set[int]) -> None:
        """Follow a walk, which has reached the addresses `keys`."""
        current = {pool: self._buffers.get(pool) or PooledBuffers(pool) for pool in pools if id(pool) in keys}
        self.new_bases = [found.bases for pool, found in current.items() if pool not in self._buffers]
        self._buffers.update(current)
        records = {pool: found for pool, found in current.items() if pool.content is Content.RECORDS}
        self.viewers = {id(pool): found for pool, found in records.items() if found.listing}
        if records != self._records:
            self._records = records
            bases = set[int]().union(*(found.bases for found in records.values()))
            self._viewed = {
                id(pool): _Listing(blocks) for pool in records if (blocks := self._blocks_in(pool, bases))
            }
        # pandas copies an array that two frames share before it writes to it, but not once they have been pickled.
        # So each of those gets its own copy.
        sealed = {pool: keys & found.bases for pool, found in current.items() if pool not in records}
        holders = Counter(chain.from_iterable(sealed.values()))
        for pool, walked in sealed.items():
            if walked and all(holders[base] == 1 for base in walked):
                self.viewers[id(pool)] = current[pool]

    def walked_storages(self, keys: Set[int]) -> list[int]:
        """Return the storages among `keys` that belong to a tensor which only a pool has."""
        return [
            key
            for pool, found in self._records.items()
            for key in keys & found.storages.keys()
            if id(tensor := pool.parts.at(found.storages[key])) not in keys
            and id(tensor.untyped_storage()) == key
        ]

    def blocks_of(self, bases: set[int]) -> list[OwnedBlock]:
        """Return the memory of those objects at `bases` that pools restore."""
        return [block for pool in self._records for block in self._blocks_in(pool, bases)]

    def _blocks_in(self, pool: ItemPool, bases: set[int]) -> list[OwnedBlock]:
        parts = pool.parts
        storages = self._records[pool].storages
        positions = [storages[key] for key in storages.keys() & bases]
        positions += [
            parts.index[key] for key in parts.index.keys() & bases if _is_owner(parts.at(parts.index[key]))
        ]
        places = [
            locate_view(parts.at(at), at) for at in positions if parts.chunk_of(at) not in pool.detached
        ]
        return [OwnedBlock(place.start, place.end, id(pool), place.key) for place in places]

    def view_entries(self) -> dict[int, PoolPage]:
        return {key: found.listing.entry for key, found in self.viewers.items() if found.listing}

    def block_entries(self) -> dict[int, PoolPage]:
        return {key: listing.entry for key, listing in self._viewed.items()}

    def pages(self) -> list[bytes]:
        """Return the data pages that the entries refer to."""
        listings = chain(self._viewed.values(), (found.listing for found in self.viewers.values()))
        return [listing.chunk.page for listing in listings if listing and listing.chunk.page]
