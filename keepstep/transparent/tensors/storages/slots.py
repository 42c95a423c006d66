"""The storages that the script holds outside its commit-point optimizers: batches, buffers, frozen weights.

The heap refers to each by a *slot* number. The snapshot has either its content (inline) or a fingerprint. For a
fingerprint, a replacement uses its own storage if that matches, and otherwise a replica's.
"""

from __future__ import annotations

import dataclasses
import enum
import operator
import weakref
from bisect import bisect_right
from collections import deque
from collections.abc import Collection, Hashable, Iterable, Set
from dataclasses import dataclass, field
from itertools import accumulate, chain, filterfalse, repeat
from typing import cast

from torch import Tensor, UntypedStorage

from keepstep.transparent.snapshot.large_data.page_guards import MemorySpan, PageGuards
from keepstep.transparent.tensors.storages import memory, pages, readings
from keepstep.transparent.tensors.storages.embedding_tables import table_storages
from keepstep.transparent.tensors.storages.pages import PAGE_BYTES, StorageRow
from keepstep.transparent.tensors.storages.readings import Reading
from keepstep.worker.process.columns import are_present, assign, column, unless, where
from keepstep.worker.tensors.tensors import version
from keepstep.worker.tensors.value_format import Segment
from keepstep.worker.tensors.version_counters import own_versions

INLINE_BYTES = 64 << 20  # of storages that a replacement could not get otherwise
SPARE_INLINE_BYTES = 4 << 20  # of those that it probably could
_MAX_CONSTANT_BYTES = 1 << 20  # a larger constant is never inline
_YOUNG_CAPTURES = 2  # a new storage is read in full this often, before the guard is trusted
# Of arrays that are read in full at each step if their pages cannot be guarded.
_UNGUARDED_READ_BYTES = 4 << 20
# Reading this much takes about as long as walking an array does. A vector of environments has hundreds of such arrays.
_UNGUARDED_READ_BYTES_PER_ARRAY = 256 << 10
_GROUP_SLOTS = 64
_SIZE_AND_SLOT = operator.attrgetter("size_bytes", "slot")

#: The version counters of the tensors that view a storage. It is a number if they are all equal.
Versions = int | frozenset[int]

#: The `_cdata` of each storage for which `serving/interception.py` has seen an in-place call since the last capture.
written_keys: set[int] = set()


class StorageFlag(enum.IntEnum):
    """The bits of `StorageEntry.flags`. The operators of an `IntFlag` are too slow for every frozen weight."""

    INITIAL = 1  # unchanged since the first commit point, so a replacement probably builds it too
    CHANGING = 2  # written in place at least once
    UNVERSIONED = 4  # written without moving a version counter: read in full at every step
    SHARED = 8  # a replica or peer was seen to hold the same content
    ASSUMED = 16  # the last capture has relied on its version counter and its sample
    LOGGED = 32  # a gradient of the coming update, which the mirror's log holds
    PRIVATE = 64  # the peer of a rank without replicas was once seen not to hold it


@dataclass(slots=True, eq=False)
class StorageEntry:
    """What is known about one storage."""

    slot: int
    reference: weakref.ref[UntypedStorage]
    size_bytes: int
    device_type: str
    flags: int
    label: str = ""
    age: int = 0  # captures that have read it
    version: Versions | None = None
    sample: Segment = b""
    content: tuple[bytes, ...] | None = None
    sums: tuple[int, ...] = ()
    fingerprint: str = ""  # of the current content, if known
    description: tuple[str, int, int, str] = field(init=False)

    def __post_init__(self) -> None:
        self.description = ("slot", self.slot, self.size_bytes, self.device_type)

    def row(self) -> StorageRow:
        fingerprint = self.fingerprint if self.content is None else ""
        return StorageRow(self.slot, self.size_bytes, self.flags, fingerprint, self.content)


@dataclass(slots=True)
class Held:
    """A storage that a replacement may ask for, as it was at the last commit point."""

    fingerprint: str
    sample: Segment
    data: Tensor | None  # a copy, or the storage itself; None if it is only referenced weakly
    copied: bool


def _have_any(entries: Iterable[StorageEntry], flags: int) -> list[int]:
    """Return for each entry whether it has one of the flags."""
    return list(map(int(flags).__and__, column(entries, "flags")))


def _shareable(entries: Collection[StorageEntry]) -> list[StorageEntry]:
    changing = where(entries, _have_any(entries, StorageFlag.CHANGING))
    return unless(changing, _have_any(changing, StorageFlag.PRIVATE | StorageFlag.LOGGED))


def _fitting(ascending: list[StorageEntry], room_bytes: int) -> list[StorageEntry]:
    """Return the first entries, which fit into the room together. Those that share their group's page always do."""
    sizes_bytes = column(ascending, "size_bytes")
    count = bisect_right(list(accumulate(sizes_bytes)), room_bytes)
    return ascending[: max(count, bisect_right(sizes_bytes, pages.PACKED_BYTES))]


class Slots:
    """The table of slots. Entries last as long as their storages.

    A frozen model has thousands of entries. So a capture runs Python code only for those that have changed.
    """

    def __init__(self) -> None:
        self.next_slot = 0
        self.held: dict[StorageEntry, Held] = {}
        self.uncopied: list[str] = []  # labels of the changing storages for which `hold` found no memory
        self.assumed_arrays: tuple[Hashable, ...] = ()  # descriptions of NumPy's storages with Flag.ASSUMED
        self._touched: set[StorageEntry] = set()  # since the last `hold`
        self._strongly_held: set[StorageEntry] = set()
        self._with_content: set[StorageEntry] = set()
        self._logged: set[StorageEntry] = set()
        self._first_capture = True
        self._entries: dict[int, StorageEntry] = {}  # by the storage's id
        self._dead: deque[tuple[int, weakref.ref[UntypedStorage]]] = deque()
        self._groups: dict[int, dict[int, StorageEntry]] = {}
        self._pages: dict[int, list[bytes]] = {}
        self._dirty: set[int] = set()
        self._reached: dict[StorageEntry, UntypedStorage] = {}  # in this capture
        self._versions: dict[StorageEntry, Versions] = {}  # likewise
        self._inline: list[StorageEntry] = []
        self._guarded: list[StorageEntry] = []
        self._readings: list[Reading] = []
        self._page_guards = PageGuards[StorageEntry]()
        self._turn = 0
        self._room_bytes = 0  # of INLINE_BYTES, in this capture

    # ---- capture --------------------------------------------------------------------------------

    def begin(self) -> None:
        self._reached = {}
        self._versions = {}

    def find(self, storage: UntypedStorage) -> StorageEntry | None:
        entry = self._entries.get(id(storage))
        current = entry is not None and entry.reference() is storage and entry.size_bytes == storage.nbytes()
        return entry if current else None

    def reached(self, storage: UntypedStorage) -> StorageEntry | None:
        """Return the storage's entry if this capture has reached it."""
        entry = self._entries.get(id(storage))
        return entry if entry in self._reached else None

    def has_reached(self, keys: Set[int]) -> bool:
        """Return whether this capture has reached any of the storages with these values of `_cdata`."""
        return not keys.isdisjoint(column(self._reached.values(), "_cdata"))

    def reach(
        self, storage: UntypedStorage, tensor: Tensor, slot: int | None = None, aliases: Iterable[Tensor] = ()
    ) -> StorageEntry:
        """Include a storage in this capture, under `slot` or the next free number.

        Args:
            aliases: The other tensors that view it. A result of `.data` has a version counter of its own.
        """
        entry = self.find(storage)
        if entry is None or slot not in (None, entry.slot):
            flags = StorageFlag.INITIAL if self._first_capture else 0
            entry = self.add(storage, self.next_slot if slot is None else slot, flags)
            entry.label = (
                f"a {str(tensor.dtype).removeprefix('torch.')} tensor of shape {tuple(tensor.shape)}"
            )
            self.next_slot += slot is None
        self._reached[entry] = storage
        versions = frozenset(map(version, (tensor, *aliases)))
        self._versions[entry] = versions if len(versions) > 1 else min(versions)
        return entry

    def reach_known(self, storages: list[UntypedStorage], tensors: list[Tensor]) -> dict[int, Hashable]:
        """Do what `reach` does for those storages that have entries, and return their descriptions by id.

        Args:
            tensors: The only tensor that views each storage.
        """
        found = list(map(self._entries.get, map(id, storages)))
        is_known = are_present(found)
        entries = cast(list[StorageEntry], where(found, is_known))
        storages = where(storages, is_known)
        are_same = all(map(operator.is_, map(operator.call, column(entries, "reference")), storages))
        if not are_same or column(entries, "size_bytes") != list(map(UntypedStorage.nbytes, storages)):
            return {}
        self._reached.update(zip(entries, storages, strict=True))
        self._versions.update(zip(entries, own_versions(where(tensors, is_known)), strict=True))
        return dict(zip(map(id, storages), column(entries, "description"), strict=True))

    def add(self, storage: UntypedStorage, slot: int, flags: int) -> StorageEntry:
        key, dead = id(storage), self._dead
        if key in self._entries:
            self._remove(key)
        if (other := self._groups.get(slot // _GROUP_SLOTS, {}).get(slot)) is not None:
            self._remove(next(known for known, entry in self._entries.items() if entry is other))
        reference = weakref.ref(storage, lambda reference: dead.append((key, reference)))
        entry = self._entries[key] = StorageEntry(
            slot, reference, storage.nbytes(), storage.device.type, int(flags)
        )
        self._groups.setdefault(slot // _GROUP_SLOTS, {})[slot] = entry
        self._dirty.add(slot // _GROUP_SLOTS)
        return entry

    def _remove(self, key: int) -> None:
        entry = self._entries.pop(key)
        slot = entry.slot
        self._with_content.discard(entry)
        if entry in self.held:
            self._touched.add(entry)
        del self._groups[slot // _GROUP_SLOTS][slot]
        self._dirty.add(slot // _GROUP_SLOTS)

    def forget(self, storages: Iterable[int]) -> None:
        """Drop the entries of storages, by id, that now belong to an optimizer."""
        for key in self._entries.keys() & storages:
            self._remove(key)

    def start_reading(self, logged: Iterable[UntypedStorage] = ()) -> list[Reading]:
        """Choose what is inline, and start the readings for `finish_reading`. The mirror's log holds `logged`."""
        now = set(filter(None, map(self.reached, logged)))
        for entry in now ^ self._logged:
            entry.flags &= ~int(StorageFlag.LOGGED)
            self._dirty.add(entry.slot // _GROUP_SLOTS)
        self._logged = now
        while self._dead:
            key, reference = self._dead.popleft()
            if key in self._entries and self._entries[key].reference is reference:
                self._remove(key)
        self._first_capture = False
        self._place()
        self._readings = [
            readings.read(list(map(self._reached.__getitem__, self._inline))),
            readings.sample(list(map(self._reached.__getitem__, self._guarded))),
        ]
        return self._readings

    def _place(self) -> None:
        """Give the snapshot's room to the smallest storages. Those that a replacement could get have less of it."""
        obtainable = StorageFlag.INITIAL | StorageFlag.SHARED
        room_bytes = {False: INLINE_BYTES, True: SPARE_INLINE_BYTES}  # by whether a storage is obtainable
        for entry in self._with_content - self._reached.keys():
            room_bytes[bool(entry.flags & obtainable)] -= entry.size_bytes
        ascending = sorted(self._reached, key=_SIZE_AND_SLOT)
        large = ascending[bisect_right(column(ascending, "size_bytes"), _MAX_CONSTANT_BYTES) :]
        excluded = self._logged.union(where(large, _have_any(large, StorageFlag.INITIAL)))
        candidates = list(filterfalse(excluded.__contains__, ascending))
        are_obtainable = _have_any(candidates, obtainable)
        needed = _fitting(unless(candidates, are_obtainable), room_bytes[False])
        inline = {*needed, *_fitting(where(candidates, are_obtainable), room_bytes[True])}
        self._inline = list(filter(inline.__contains__, ascending))
        self._guarded = list(filterfalse(inline.__contains__, ascending))
        self._room_bytes = room_bytes[False] - sum(column(needed, "size_bytes"))

    def _place_written(self, candidates: Iterable[StorageEntry]) -> None:
        """Move into the snapshot what was left out as obtainable, and has turned out to be written."""
        for entry in candidates:
            is_private = entry.content is None and not entry.flags & (
                StorageFlag.INITIAL | StorageFlag.SHARED
            )
            if is_private and entry.size_bytes <= self._room_bytes and entry not in self._logged:
                self._room_bytes -= entry.size_bytes
                self._store(entry, readings.read([self._reached[entry]]).values[0])
                self._guarded.remove(entry)
                self._inline.append(entry)

    def finish_reading(self, compared: Iterable[StorageEntry]) -> list[bytes]:
        """Return the pages of all slots. The entries in `compared` get a fingerprint even if they are inline."""
        contents, samples = (reading.values for reading in self._readings)
        self._store_all(contents)
        suspects = self._find_suspects(samples)
        suspects += self._check_trusted(set(suspects))
        suspects += [entry for entry in compared if not entry.fingerprint]
        suspects = list(dict.fromkeys(suspects))
        self._fingerprint(suspects)
        self._place_written(suspects)
        for entry in self._logged:
            entry.flags |= int(StorageFlag.LOGGED)
        assign(self._versions, "age", map(operator.add, column(self._versions, "age"), repeat(1)))
        assign(self._versions, "version", self._versions.values())
        self._with_content.difference_update(self._guarded)
        self._with_content.update(self._inline)
        # `hold` has nothing to do for a constant that it already knows in this state.
        constants = self.held.keys() & where(self._guarded, _have_any(self._guarded, StorageFlag.INITIAL))
        self._touched.update(filterfalse(constants.difference(suspects).__contains__, self._guarded))
        self._touched.update(self.held.keys() & self._inline)
        self._readings = []
        return self._encode()

    def _store_all(self, contents: list[Segment]) -> None:
        """Update the inline entries. Most have one page, which still has the same bytes."""
        old = column(self._inline, "content")
        has_content = are_present(old)
        first_pages = map(operator.itemgetter(0), where(old, has_content))
        are_same = map(bytes.startswith, first_pages, where(contents, has_content))
        unchanged = set(where(where(self._inline, has_content), are_same))
        is_unchanged = list(map(unchanged.__contains__, self._inline))
        for entry, data in zip(
            unless(self._inline, is_unchanged), unless(contents, is_unchanged), strict=True
        ):
            self._store(entry, data)

    def _find_suspects(self, samples: list[Segment]) -> list[StorageEntry]:
        """Return the guarded entries that must be read in full, and keep their new samples."""
        guarded = self._guarded
        always_read = (
            self._logged.union(map(self.reached, table_storages)) if table_storages else self._logged
        )
        versions = column(guarded, "version")
        has_other_version = map(operator.ne, versions, map(self._versions.__getitem__, guarded))
        reasons = (
            map(_YOUNG_CAPTURES.__gt__, column(guarded, "age")),
            are_present(column(guarded, "content")),
            map(operator.not_, column(guarded, "sums")),
            map(operator.ne, samples, column(guarded, "sample")),
            map(operator.and_, are_present(versions), has_other_version),
            _have_any(guarded, StorageFlag.UNVERSIONED),
            map(always_read.__contains__, guarded),
            # A write through a passing alias, such as `.data`, moves no version counter that the heap knows.
            map(written_keys.__contains__, column(map(self._reached.__getitem__, guarded), "_cdata")),
        )
        suspects = where(guarded, map(any, zip(*reasons, strict=True)))
        written_keys.clear()
        assign(guarded, "sample", samples)
        return suspects

    def _store(self, entry: StorageEntry, data: Segment) -> None:
        """Update an inline entry's content, and keep the pages that are unchanged."""
        old = entry.content
        if len(data) <= PAGE_BYTES:
            entry.content = (bytes(data),)
        else:
            view = memoryview(data)
            pieces = [view[at : at + PAGE_BYTES] for at in range(0, len(view), PAGE_BYTES)]
            # startswith() uses memcmp; == on a memoryview compares one element at a time.
            entry.content = tuple(
                page if page is not None and page.startswith(piece) else bytes(piece)
                for page, piece in zip(old or [None] * len(pieces), pieces, strict=True)
            )
        if entry.content == old:
            entry.content = old
            return
        if old is not None:
            self._note_change(entry)
        entry.sums, entry.fingerprint = (), ""
        self._dirty.add(entry.slot // _GROUP_SLOTS)

    def _note_change(self, entry: StorageEntry) -> None:
        flags = entry.flags if entry.flags & StorageFlag.CHANGING else int(StorageFlag.CHANGING)
        entry.flags = flags | (int(StorageFlag.UNVERSIONED) if self._versions[entry] == entry.version else 0)

    def _check_trusted(self, read_anyway: Collection[StorageEntry]) -> list[StorageEntry]:
        """Look for writes that move no version counter. Returns the entries that must be read in full."""
        trusted = list(filterfalse(read_anyway.__contains__, self._guarded))
        is_on_host = map("cpu".__eq__, column(trusted, "device_type"))
        on_host = {entry: self._reached[entry] for entry in where(trusted, is_on_host)}
        # NumPy writes without a version counter. Memory that it can reach cannot be resized.
        arrays = [entry for entry, storage in on_host.items() if not storage.resizable()]
        spans = {
            entry: MemorySpan(on_host[entry].data_ptr(), entry.size_bytes) for entry in (*arrays, *on_host)
        }
        unchanged, suspects = self._page_guards.check(spans)
        room_bytes = max(_UNGUARDED_READ_BYTES, _UNGUARDED_READ_BYTES_PER_ARRAY * len(arrays))
        for entry in arrays:
            if entry not in unchanged and entry.size_bytes <= room_bytes:
                room_bytes -= entry.size_bytes
                suspects.add(entry)
        assumed = dict.fromkeys(filterfalse({*unchanged, *suspects}.__contains__, trusted))
        self.assumed_arrays = tuple(entry.description for entry in arrays if entry in assumed)
        for entry in assumed.keys() ^ where(self._reached, _have_any(self._reached, StorageFlag.ASSUMED)):
            entry.flags ^= int(StorageFlag.ASSUMED)
            self._dirty.add(entry.slot // _GROUP_SLOTS)
        return [*suspects, *self._probe(list(assumed))]

    def _probe(self, trusted: list[StorageEntry]) -> list[StorageEntry]:
        """Check one chunk, in rotation, for a write that the guard has missed. Returns its entry if it changed."""
        if not trusted:
            return []
        self._turn += 1
        lap, index = divmod(self._turn, len(trusted))
        entry = trusted[index]
        chunk = lap % len(entry.sums)
        start = chunk * memory.CHUNK_BYTES
        data = memory.view_of(self._reached[entry])[start : start + memory.CHUNK_BYTES]
        return [] if memory.sums_of([data]) == [entry.sums[chunk]] else [entry]

    def _fingerprint(self, entries: list[StorageEntry]) -> None:
        guarded = set(self._guarded) if entries else set()
        views = [memory.view_of(self._reached[entry]) for entry in entries]
        for entry, sums in zip(entries, memory.chunk_sums(views), strict=True):
            fingerprint = memory.fingerprint(entry.size_bytes, sums)
            if entry.fingerprint and fingerprint != entry.fingerprint:
                self._note_change(entry)
            if entry in guarded and (entry.content is not None or fingerprint != entry.fingerprint):
                entry.content = None
                self._dirty.add(entry.slot // _GROUP_SLOTS)
            entry.sums, entry.fingerprint = sums, fingerprint

    def _encode(self) -> list[bytes]:
        for index in self._dirty:
            group = self._groups.get(index)
            if group:
                entries = list(map(group.__getitem__, sorted(group)))
                rows = map(StorageEntry.row, where(entries, column(entries, "age")))
                self._pages[index] = pages.encode_group(rows, self._pages.get(index, ()))
            else:
                self._groups.pop(index, None)
                self._pages.pop(index, None)
        self._dirty = set()
        return list(chain.from_iterable(map(self._pages.__getitem__, sorted(self._pages))))

    def inline_bytes(self) -> int:
        return sum(entry.size_bytes for entry in self._with_content)

    def end(self) -> None:
        """Let go of the captured storages."""
        self._reached, self._inline, self._guarded = {}, [], []

    # ---- comparison with a replica --------------------------------------------------------------

    def comparable(self) -> list[StorageEntry]:
        """Return the entries of this capture for which it matters whether a replica holds the same."""
        lasting = where(self._inline, column(self._inline, "age"))
        lasting = unless(lasting, _have_any(lasting, StorageFlag.INITIAL))
        outside = unless(self._guarded, _have_any(self._guarded, StorageFlag.INITIAL))
        if sum(column(lasting, "size_bytes")) <= SPARE_INLINE_BYTES and not outside:
            return []
        return [entry for entry in lasting if entry.size_bytes > pages.PACKED_BYTES] + outside

    def unconfirmed(self) -> list[StorageEntry]:
        """Return the entries of this capture that did not fit, and that no replica is known to hold."""
        return unless(self._guarded, _have_any(self._guarded, StorageFlag.INITIAL | StorageFlag.SHARED))

    def note_comparison(self, results: Iterable[tuple[StorageEntry, bool]]) -> list[StorageEntry]:
        """Note which entries a replica held too. Returns those that it did not, and that did not fit."""
        lost = []
        for entry, shared in results:
            # One that was taken for shared may fit from now on.
            if not shared and entry.content is None and not entry.flags & StorageFlag.SHARED:
                lost.append(entry)
            entry.flags = (
                entry.flags | int(StorageFlag.SHARED) if shared else entry.flags & ~int(StorageFlag.SHARED)
            )
            self._dirty.add(entry.slot // _GROUP_SLOTS)
        return lost

    def shareable(self) -> list[StorageEntry]:
        """Return the entries of this capture that a mirror would get at every step, unless a peer holds them too."""
        return [entry for entry in _shareable(self._guarded) if entry not in self._logged]

    def captured_for_peers(self) -> dict[str, Tensor]:
        """Before `hold`, return those of the `contents` that other ranks may have left out of their mirrors."""
        names = {entry.fingerprint for entry in _shareable(self._touched)}
        return {name: data for name, data in self.contents().items() if name in names} if names else {}

    def held_for_peers(self) -> list[str]:
        """Return the fingerprints of the held storages that other ranks may have left out of their mirrors."""
        return [held.fingerprint for held in map(self.held.__getitem__, _shareable(self.held)) if held.copied]

    # ---- as a source ----------------------------------------------------------------------------

    def hold(self) -> None:
        """Keep the fingerprinted storages available as they are now. Call before the script continues."""
        touched, self._touched = self._touched, set()
        targets, sources, self.uncopied = [], [], []
        # The script has dropped it, or the heap presumes it constant.
        for entry in self._strongly_held - touched:
            self.held[entry] = dataclasses.replace(self.held[entry], data=None, copied=False)
        self._strongly_held = set()
        for entry in touched:
            storage, known = entry.reference(), self.held.pop(entry, None)
            if storage is None or entry.content is not None or self.find(storage) is not entry:
                continue
            held = self.held[entry] = Held(entry.fingerprint, entry.sample, None, False)
            if entry.flags & StorageFlag.INITIAL:
                continue
            self._strongly_held.add(entry)
            held.data = memory.view_of(storage)
            if entry.age > _YOUNG_CAPTURES and not entry.flags & StorageFlag.CHANGING:
                continue
            data, buffer = held.data, known.data if known is not None and known.copied else None
            if known is None or buffer is None:
                if (buffer := memory.copy_of(data)) is None:
                    self.uncopied += [entry.label] * bool(entry.flags & StorageFlag.CHANGING)
                    continue
            elif known.fingerprint != entry.fingerprint:
                targets.append(buffer)
                sources.append(data)
            held.data, held.copied = buffer, True
        memory.copy_all(targets, sources)

    def _live(self) -> list[tuple[StorageEntry, Held, Tensor]]:
        """Return the held storages that have no copy."""
        return [
            (entry, held, memory.view_of(storage))
            for entry, held in self.held.items()
            if not held.copied and (storage := entry.reference()) is not None
            if storage.nbytes() == entry.size_bytes
        ]

    def pieces(self) -> dict[str, Tensor]:
        """Return the bytes of the held storages by fingerprint. The receiver checks them against it."""
        live = self._live()
        samples = readings.sample([data for _, _, data in live]).values
        found = {
            held.fingerprint: data
            for (_, held, data), now in zip(live, samples, strict=True)
            if now == held.sample
        }
        return found | {
            one.fingerprint: one.data for one in self.held.values() if one.copied and one.data is not None
        }

    def originals(self) -> dict[int, str]:
        """Return the fingerprints of the `pieces` that are copies, by the ids of the script's storages."""
        return {
            id(storage): held.fingerprint
            for entry, held in self.held.items()
            if held.copied and (storage := entry.reference()) is not None
            if storage.nbytes() == entry.size_bytes
        }

    def contents(self) -> dict[str, Tensor]:
        """Return the bytes of the storages that the last capture has only fingerprinted, for a mirror."""
        found = [
            (entry, memory.view_of(storage))
            for group in self._groups.values()
            for entry in group.values()
            if entry.content is None and entry.fingerprint and (storage := entry.reference()) is not None
            if storage.nbytes() == entry.size_bytes and entry not in self._logged
        ]
        samples = readings.sample(
            [data for _, data in found]
        ).values  # the capture has not reached all of them
        pairs = zip(found, samples, strict=True)
        return {entry.fingerprint: data for (entry, data), now in pairs if now == entry.sample}

    def missed_writes(self) -> list[str]:
        """Check the held constants in full, and name those that changed without the guard noticing."""
        live, missed = self._live(), []
        views = [data for _, _, data in live]
        for (entry, held, _), value, now in zip(
            live, readings.sample(views).values, memory.fingerprints(views), strict=True
        ):
            if now != held.fingerprint and value == held.sample:
                entry.flags |= int(StorageFlag.UNVERSIONED)
                missed.append(entry.label)
        return missed

    # ---- as a replacement -----------------------------------------------------------------------

    def constant_row(self, slot: int) -> StorageRow:
        """Read a storage as one that the setup has built. A warm-up's capture does not read any."""
        entry = self._groups[slot // _GROUP_SLOTS][slot]
        storage, flags = entry.reference(), int(StorageFlag.INITIAL)
        assert storage is not None
        data = memory.view_of(storage)
        if entry.size_bytes > PAGE_BYTES:
            return StorageRow(slot, entry.size_bytes, flags, memory.fingerprints([data])[0], None)
        return StorageRow(slot, entry.size_bytes, flags, "", (bytes(readings.read([data]).values[0]),))

    def storages(self) -> list[UntypedStorage]:
        return [storage for entry in self._entries.values() if (storage := entry.reference()) is not None]

    def adopt(self, storage: UntypedStorage, row: StorageRow) -> StorageEntry:
        """Enter a restored storage under the slot that it had in the snapshot."""
        entry = self.add(storage, row.slot, row.flags)
        entry.content, entry.fingerprint, entry.age = row.content, row.fingerprint, _YOUNG_CAPTURES
        (self._touched if row.content is None else self._with_content).add(entry)
        if row.flags & StorageFlag.LOGGED:
            self._logged.add(entry)
        entry.label = f"a tensor of {row.size_bytes} bytes"
        return entry

    def resume(self, next_slot: int) -> None:
        self.next_slot, self._first_capture = next_slot, False

    def settle(self) -> None:
        """Sample the restored storages, once all contents have arrived."""
        found = [
            (one, storage)
            for one in self._entries.values()
            if one.sums and (storage := one.reference()) is not None
        ]
        samples = readings.sample([memory.view_of(storage) for _, storage in found]).values
        for (entry, _), value in zip(found, samples, strict=True):
            entry.sample = value
