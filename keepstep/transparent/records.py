"""A rank's state record in transparent mode: its contents, its authenticated encoding, and its storage.

A record is self-contained. It is stored as chunks, so pages that have not changed are neither copied nor sent again.
"""

from __future__ import annotations

import enum
import hashlib
import hmac
import json
import struct
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate, chain, pairwise
from typing import Any, cast

from keepstep.transparent.problems import RestoreError
from keepstep.transparent.process.clocks import ClockReading
from keepstep.wire.chunks import CHUNK_BYTES, Chunk, pack_index
from keepstep.worker.backup.buffers import BufferCopy
from keepstep.worker.backup.chunks import ChunkWriter
from keepstep.worker.process.timers.table import StoredTimers
from keepstep.worker.session.session import Session

_MAGIC = b"KST1"
# A record is this prefix (magic, signature), the digests of the groups of pages, the head, and the groups.
_PREFIX = struct.Struct("<4s32s")
_HEAD = struct.Struct("<I")  # a length. The head is a JSON text with its length, and then the other pages.
_SMALL_PAGE_BYTES = 16 << 10
_MIN_GROUPED_BYTES, _MEAN_GROUP_PAGES = 1 << 10, 16
_UNPRUNED_SHARE = 1 / 256  # of a record's size
_JOURNAL_PAGE = struct.Struct("<I32s")  # its length and signature. Such pages may follow a record.
_AMENDMENTS_PER_PRUNING = 256  # a migration's target may be downloading the chunks that they replace


class JournalKind(enum.Enum):
    """The journals that follow a record. A page's signature covers the value, and so tells its kind."""

    FILES = b"journal"
    ANSWERS = b"answers"


@dataclass(frozen=True, slots=True, kw_only=True)
class CommitState:
    """A rank's state at commit point `step`. `site` names the call stack and the optimizer."""

    step: int
    site: str
    heap: tuple[bytes, ...]
    tensors: tuple[bytes, ...]
    groups: bytes
    clocks: ClockReading | None = None  # releases up to 0.4.0 stored none
    timers: StoredTimers = field(default_factory=dict)  # not stored with a waypoint


@dataclass(frozen=True, slots=True, kw_only=True)
class Waypoint:
    """The start of a segment that a warm-up must run, because it builds objects that no snapshot can hold.

    Attributes:
        results: The results of the segment's collectives.
        leads_to: The site of the commit point that ends the segment.
    """

    start: CommitState
    results: bytes
    leads_to: str


@dataclass(frozen=True, slots=True, kw_only=True)
class WarmupRoute:
    """What a warm-up needs to reach the current commit point.

    Attributes:
        setup_results: The results of the collectives before the first commit point.
        answers: The answers to the HTTP requests of the setup and of the waypoints. A checkpoint has those of queues.
        files: The sandbox's encoded `History`: which files the job had created by then, and what it has read.
        inputs: The encoded `SetupInputs` that are in effect, if the job saves checkpoints.
        held_files: The versions of the files that the rank has open or mapped now, as JSON.
        sites: All sites so far.
        native: The most process-local objects of each type in any snapshot since the last new site.
        first_heaps: The heap at the first commit point of each site, for a resume with changes. Empty without checkpoints.
    """

    setup_results: bytes = b""
    answers: bytes = b""
    files: bytes = b""
    held_files: bytes = b"{}"
    inputs: bytes = b""
    waypoints: tuple[Waypoint, ...] = ()
    sites: tuple[str, ...] = ()
    native: Counter[str] = field(default_factory=Counter)
    first_heaps: Mapping[str, tuple[bytes, ...]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class CommitRecord:
    """Everything that a replacement needs, apart from a replica's tensors.

    Attributes:
        journal: The pages of the rank's file operations since the commit point. No checkpoint holds them.
        identity: The script's encoded identity, if the record may be saved after the rank has died.
        buffers: The copies of data loaders' buffers that its snapshots refer to.
        segment_history: The rank's encoded `SegmentHistory`.
        outputs: The pages of the rank's `CommittedOutput`, if it has lately written to shared storage.
        rereading_s: About how long a restore would read data again.
        undo: The rank's encoded `UndoState`, in a job with checkpoints.
        answers: The pages of the rank's HTTP requests since the commit point. No checkpoint holds them.
    """

    state: CommitState
    route: WarmupRoute
    journal: tuple[bytes, ...] = ()
    identity: bytes = b""
    segment_history: str = ""
    outputs: tuple[bytes, ...] = ()
    rereading_s: float = 0.0
    undo: bytes = b""
    buffers: tuple[BufferCopy, ...] = ()
    answers: tuple[bytes, ...] = ()


class RecordCodec:
    """Encodes and decodes the records of one rank. Snapshots contain code, so each record is signed."""

    def __init__(self, secret: str, job: str, rank: int) -> None:
        self._key = hmac.digest(secret.encode(), f"snapshot/{job}/{rank}".encode(), "sha256")
        # The pages and chunks of the last record's groups, by the pages' ids.
        self._chunks: dict[tuple[int, ...], tuple[list[bytes], list[Chunk]]] = {}
        self._previous: dict[int, bytes] = {}  # the last record's pages, by id

    def release(self) -> None:
        """Free the last record's pages."""
        self._chunks = {}
        self._previous = {}

    def encode(self, record: CommitRecord) -> list[Chunk]:
        """Return the record's chunks. Their concatenation is the argument of `decode`."""
        pages = _PageTable()
        route = record.route
        contents: dict[str, Any] = {
            "state": _pack_state(record.state, pages),
            "setup": pages.add(route.setup_results),
            "files": pages.add(route.files),
            "inputs": pages.add(route.inputs),
            "waypoints": [
                [_pack_state(one.start, pages), pages.add(one.results), one.leads_to]
                for one in route.waypoints
            ],
            "held_files": pages.add(route.held_files),
            "sites": route.sites,
            "segment_history": record.segment_history,
            "rereading_s": round(record.rereading_s, 1),
            "native_by_name": route.native,
            "first_heaps": {site: pages.add_all(heap) for site, heap in route.first_heaps.items()},
            **({"timers": record.state.timers} if record.state.timers else {}),
            **({"answers": pages.add(route.answers)} if route.answers else {}),
            **({"identity": pages.add(record.identity)} if record.identity else {}),
            **({"outputs": pages.add_all(record.outputs)} if record.outputs else {}),
            **({"undo": pages.add(record.undo)} if record.undo else {}),
            **({"buffers": [copy.to_stored() for copy in record.buffers]} if record.buffers else {}),
            "sizes": [len(page) for page in pages.pages],
        }
        contents["groups"] = groups = self._group(pages.pages)
        text, grouped = json.dumps(contents).encode(), set(chain.from_iterable(groups))
        small = [page for number, page in enumerate(pages.pages) if number not in grouped]
        head = b"".join((_HEAD.pack(len(text)), text, *small))
        known, self._chunks = self._chunks, {}
        for group in groups:
            members = [pages.pages[number] for number in group]
            key = tuple(map(id, members))
            self._chunks[key] = known.get(key) or (members, _split(b"".join(members)))
        large = [chunk for _, chunks in self._chunks.values() for chunk in chunks]
        digests = b"".join(chunk.digest for chunk in large)
        signed = b"".join((_HEAD.pack(len(digests)), digests, _HEAD.pack(len(head)), head))
        return [*_split(_PREFIX.pack(_MAGIC, self._sign(signed)) + signed), *large]

    def _group(self, pages: list[bytes]) -> list[list[int]]:
        """Return the numbers of the pages that follow the head: each large one, and runs of unchanged small ones.

        A run ends at a page that its content chooses, so that a change affects no other run.
        """
        groups: list[list[int]] = []
        run: list[int] = []
        for number, page in enumerate(pages):
            if len(page) >= _SMALL_PAGE_BYTES:
                groups.append([number])
            elif len(page) >= _MIN_GROUPED_BYTES and id(page) in self._previous:
                if not run:
                    groups.append(run)
                run.append(number)
                if not hash(page) % _MEAN_GROUP_PAGES:
                    run = []
        self._previous = {id(page): page for page in pages}
        return groups

    def encode_journal_page(self, page: bytes, kind: JournalKind = JournalKind.FILES) -> list[Chunk]:
        """Return the chunks of a page of a journal, which follow those of `encode`."""
        return _split(_JOURNAL_PAGE.pack(len(page), self._sign(kind.value + page)) + page)

    def decode(self, data: bytes) -> CommitRecord:
        """Return the record in `data`. Raises RestoreError unless this rank of this job encoded it."""
        digests, head, at = self._authenticate(data)
        end = _HEAD.size + _HEAD.unpack_from(head)[0]
        contents = json.loads(head[_HEAD.size : end])
        sizes = contents["sizes"]
        # Release 0.2.0 stored no list, and grouped no small pages.
        groups = contents.get(
            "groups", [[number] for number, size in enumerate(sizes) if size >= _SMALL_PAGE_BYTES]
        )
        pages: dict[int, bytes] = {}
        chunks = []
        for group in groups:
            members, group_chunks = self._read_group(data, at, [sizes[number] for number in group])
            pages.update(zip(group, members, strict=True))
            chunks += group_chunks
            at += sum(sizes[number] for number in group)
        for number, size in enumerate(sizes):
            if number not in pages:
                pages[number] = head[end : (end := end + size)]
        if at > len(data) or b"".join(chunk.digest for chunk in chunks) != digests:
            raise RestoreError("the snapshot does not match its signature")
        waypoints = tuple(
            Waypoint(start=_unpack_state(start, pages), results=pages[results], leads_to=leads_to)
            for start, results, leads_to in contents["waypoints"]
        )
        route = WarmupRoute(
            setup_results=pages[contents["setup"]],
            answers=pages[contents["answers"]] if "answers" in contents else b"",
            files=pages[contents["files"]],
            inputs=pages[contents["inputs"]] if "inputs" in contents else b"",
            held_files=pages[contents["held_files"]] if "held_files" in contents else b"{}",
            waypoints=waypoints,
            sites=tuple(contents["sites"]),
            native=Counter(contents.get("native_by_name", {})),
            first_heaps={
                site: tuple(pages[number] for number in heap)
                for site, heap in contents.get("first_heaps", {}).items()
            },
        )
        identity = pages[contents["identity"]] if "identity" in contents else b""
        journals = self._journals(data, at)
        return CommitRecord(
            replace(_unpack_state(contents["state"], pages), timers=contents.get("timers", {})),
            route,
            tuple(journals[JournalKind.FILES]),
            identity,
            contents.get("segment_history", ""),
            tuple(pages[number] for number in contents.get("outputs", ())),
            rereading_s=contents.get("rereading_s", 0.0),
            undo=pages[contents["undo"]] if "undo" in contents else b"",
            buffers=tuple(map(BufferCopy.from_stored, contents.get("buffers", ()))),
            answers=tuple(journals[JournalKind.ANSWERS]),
        )

    def _journals(self, data: bytes, at: int) -> dict[JournalKind, list[bytes]]:
        journals: dict[JournalKind, list[bytes]] = {kind: [] for kind in JournalKind}
        while at < len(data):
            start = at + _JOURNAL_PAGE.size
            size, signature = _JOURNAL_PAGE.unpack(data[at:start].ljust(_JOURNAL_PAGE.size))
            page = data[start : (at := start + size)]
            for kind, pages in journals.items():
                if hmac.compare_digest(signature, self._sign(kind.value + page)):
                    pages.append(page)
                    break
            else:
                raise RestoreError("the snapshot does not match its signature")
        return journals

    def _read_group(self, data: bytes, at: int, sizes: list[int]) -> tuple[list[bytes], list[Chunk]]:
        """Return a group's pages with its chunks. Records share huge pages, such as the setup's results."""
        if sizes[0] > CHUNK_BYTES:
            for pages, chunks in self._chunks.values():
                if len(pages[0]) == sizes[0] and data.startswith(pages[0], at):
                    return pages, chunks
        pages = [data[start:stop] for start, stop in pairwise(accumulate(sizes, initial=at))]
        found = self._chunks[tuple(map(id, pages))] = (pages, _split(b"".join(pages)))
        return found

    def _authenticate(self, data: bytes) -> tuple[bytes, bytes, int]:
        """Return the signed digests of the groups, the signed head, and the offset of the groups."""
        parts, at = [], _PREFIX.size
        try:
            magic, signature = _PREFIX.unpack_from(data)
            for _ in range(2):
                start = at + _HEAD.size
                at = start + _HEAD.unpack_from(data, at)[0]
                parts.append(data[start:at])
        except struct.error:
            raise RestoreError("the snapshot is truncated") from None
        if magic != _MAGIC or not hmac.compare_digest(signature, self._sign(data[_PREFIX.size : at])):
            raise RestoreError("the snapshot was not signed by this rank of this job")
        return parts[0], parts[1], at

    def _sign(self, data: bytes) -> bytes:
        return hmac.digest(self._key, data, hashlib.sha256)


class _PageTable:
    """Numbers pages by identity, because waypoints share pages with the current state."""

    def __init__(self) -> None:
        self.pages: list[bytes] = []
        self._numbers: dict[int, int] = {}

    def add(self, page: bytes) -> int:
        number = self._numbers.setdefault(id(page), len(self.pages))
        if number == len(self.pages):
            self.pages.append(page)
        return number

    def add_all(self, pages: Iterable[bytes]) -> list[int]:
        return [self.add(page) for page in pages]


def _pack_state(state: CommitState, pages: _PageTable) -> list[Any]:
    return [
        state.step,
        state.site,
        pages.add_all(state.heap),
        pages.add_all(state.tensors),
        pages.add(state.groups),
        *(state.clocks or ()),
    ]


def _unpack_state(packed: Sequence[Any], pages: dict[int, bytes]) -> CommitState:
    step, site, heap, tensors, groups, *clocks = packed
    return CommitState(
        step=step,
        site=site,
        heap=tuple(pages[number] for number in heap),
        tensors=tuple(pages[number] for number in tensors),
        groups=pages[groups],
        clocks=ClockReading(*clocks) if clocks else None,
    )


def _split(data: bytes) -> list[Chunk]:
    view = cast(bytes, memoryview(data))  # slices of the bytes would be a second copy
    return [Chunk(view[at : at + CHUNK_BYTES]) for at in range(0, len(data), CHUNK_BYTES)]


_EncodedJournals = dict[JournalKind, list[tuple[bytes, list[Chunk]]]]


def _chunks_of(journals: _EncodedJournals) -> list[Chunk]:
    return [chunk for pages in journals.values() for _, chunks in pages for chunk in chunks]


class RecordStore:
    """Stores this rank's records in its shared-memory segment and on its backup node."""

    def __init__(self, session: Session, codec: RecordCodec) -> None:
        self._session = session
        self._codec = codec
        self._chunk_writer = ChunkWriter(session.segment)
        self._committed: tuple[int, str, list[Chunk]] | None = None
        self._latest: tuple[int, str, list[Chunk]] | None = None
        # The pages that follow the committed record, and the latest.
        self._journals: _EncodedJournals = {}
        self._latest_journals: _EncodedJournals = {}
        self._amendments = self._unpruned_bytes = 0
        self._written: set[Chunk] = set()  # those of the last write

    def store(self, record: CommitRecord, step: int, lineage: str) -> None:
        """Store the record with which the rank will start `step`. Raises OSError if there is no room."""
        if self._latest is not None and self._latest[0] == step and self._committed is not None:
            # Each recovery stores the same step under another lineage, which must not evict the committed one.
            self._write(*self._amended())
        self._latest = (step, lineage, self._codec.encode(record))
        self._latest_journals = {}
        if record.journal or record.answers:  # a replacement's record keeps its predecessor's journals
            self._latest_journals[JournalKind.FILES] = self._encoded(record.journal, JournalKind.FILES)
            self._latest_journals[JournalKind.ANSWERS] = self._encoded(record.answers, JournalKind.ANSWERS)
        try:
            self._write(step, lineage, self._latest[2] + _chunks_of(self._latest_journals))
        except OSError as error:
            route = record.route
            results_mib = (
                len(route.setup_results) + sum(len(point.results) for point in route.waypoints)
            ) >> 20
            if not results_mib:
                raise
            raise OSError(f"{error}. {results_mib} MiB are results of collectives in the setup") from error

    def mark_committed(self) -> None:
        """Note that the last stored record belongs to a committed step."""
        self._committed = self._latest
        self._journals = self._latest_journals
        self._latest_journals = {}

    def release(self) -> None:
        """Free this process's copies of the records. None is stored afterwards."""
        self._committed = self._latest = None
        self._journals = {}
        self._latest_journals = {}
        self._written = set()
        self._codec.release()

    def amend(self, journal: Sequence[bytes], step: int, *, durable: bool, kind: JournalKind) -> None:
        """Store the record that started `step` again, with `journal`. Raises OSError if there is no room.

        With `durable`, wait for the backup nodes as the commit barrier does.
        """
        if self._committed is None or self._committed[0] != step:
            return
        stored = self._journals.setdefault(kind, [])
        del stored[len(journal) :]
        while stored and stored[-1][0] is not journal[len(stored) - 1]:
            stored.pop()
        stored += self._encoded(journal[len(stored) :], kind)
        self._amendments += 1
        self._write(*self._amended(), prune=not self._amendments % _AMENDMENTS_PER_PRUNING)
        if durable:
            self._session.backup.wait_for_backup()

    def _encoded(self, pages: Sequence[bytes], kind: JournalKind) -> list[tuple[bytes, list[Chunk]]]:
        return [(page, self._codec.encode_journal_page(page, kind)) for page in pages]

    def _amended(self) -> tuple[int, str, list[Chunk]]:
        assert self._committed is not None
        step, lineage, chunks = self._committed
        return step, lineage, chunks + _chunks_of(self._journals)

    def _write(self, step: int, lineage: str, chunks: list[Chunk], *, prune: bool = True) -> None:
        session, index = self._session, pack_index(chunks)
        if len(index) > session.segment.record_bytes:
            raise OSError("its chunk index does not fit into a record: raise --record-limit")
        written, self._written = self._written, set()  # a failure removes all chunks
        new, size_bytes = set(chunks) - written, sum([len(chunk.data) for chunk in chunks])
        try:
            self._chunk_writer.add(new)
            session.segment.write_record("gate", step, lineage, index)
        except OSError:
            self._chunk_writer.prune()
            raise
        self._written = set(chunks)
        # Pruning reads every index, so it waits while a large record hardly changes.
        self._unpruned_bytes += sum(max(len(chunk.data), _SMALL_PAGE_BYTES) for chunk in new)
        if prune and self._unpruned_bytes >= _UNPRUNED_SHARE * size_bytes:
            self._chunk_writer.prune()
            self._unpruned_bytes = 0
        session.backup.send("gate", step, lineage, index)
        session.segment.count_record(size_bytes)
