"""Saves a loader's checkpoint beside the snapshots, if it is too large for them. The README has the rules.

The process that runs the loader captures its state when a `CopySchedule` says so, and sends it to the rank in a
thread. A thread of the rank's `CopyKeeper` passes it on to two agents. Snapshots then hold only its name.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
import os
import queue
import socket
import struct
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from typing import Any, NamedTuple, Protocol

from keepstep.core.text import size
from keepstep.errors import KeepstepError
from keepstep.transparent.loaders.detaching import Buffer
from keepstep.wire.transport.bulk import BulkConnection
from keepstep.worker.backup.buffers import BufferClient, BufferCopy
from keepstep.worker.process.connections.peer_client import PeerRoute

STALL_SHARE = 0.004  # of the time, for which captures may hold up a loader
# Of the time, for which a rank may be sending copies. Where they compete for cores, that slows a step by a fifth.
BACKGROUND_SHARE = 0.02
FIRST_COST_SHARE = 0.25  # most of a process's first capture is preparation that does not recur
MIN_WORK_S = 1.0  # less rereading than this is not worth a copy
KEPT_COMMITS = 4  # a recovery may restore a snapshot that is this old
MAX_GRACE_S = 60.0  # for a drill or a migration's target that has just got a snapshot
CHECK_INTERVAL_S = 30.0
SENDER_TIMEOUT_S = 60.0
LOAD_FAILED = "keepstep: a loader reads more data again, because its saved buffer cannot be loaded: {!r}"
_BUFFERS_PER_CALL = 512  # each call must win the GIL back from the loader
_COST = struct.Struct("<d")


class CopyOffer(NamedTuple):
    """A checkpoint that can be read from `connection`. Unless a `CopyKeeper` takes it, it is dropped with this."""

    size_bytes: int
    connection: Connection
    restart_s: float  # as in `LoaderCheckpoint`


class CopySchedule:
    """Decides when one loader saves its state, from what that has cost, and sends the state.

    Ranks that stall in turn stall the job each time. So a save waits for a position that is divisible by a power of
    two, and loaders with similar costs save in the same step.
    """

    def __init__(self) -> None:
        self._stall_s = 0.0
        self._background_s = 0.0
        self._saved_s = time.monotonic()
        self._positions = 0  # since then
        self._sender: threading.Thread | None = None

    def is_due(self, position: int, unsaved_s: float) -> bool:
        """Call once at each position, such as a step. `unsaved_s` is the loader's work since its last copy."""
        self._positions += 1
        if unsaved_s < max(MIN_WORK_S, self._background_s) or (self._sender and self._sender.is_alive()):
            return False
        pause_s = max(self._stall_s / STALL_SHARE, self._background_s / BACKGROUND_SHARE)
        position_s = (time.monotonic() - self._saved_s) / self._positions
        # Positions with at least this period lie a pause apart, which bounds the rate of saves.
        period = position & -position or math.inf
        return period * position_s >= pause_s

    def charge(self, started_s: float) -> None:
        """Count a capture that began at this reading of `time.monotonic`, whether it has succeeded or not."""
        self._saved_s = time.monotonic()
        self._positions = 0
        self._stall_s = (self._saved_s - started_s) * (1.0 if self._stall_s else FIRST_COST_SHARE)

    def offer(self, buffers: Sequence[Buffer], restart_s: float = 0.0) -> CopyOffer:
        """Start sending a checkpoint. The thread ends once the offer has been read or dropped."""
        own, other = socket.socketpair()
        offer = CopyOffer(sum(map(len, buffers)), Connection(other.detach()), restart_s)
        self._sender = threading.Thread(
            target=self._send, args=(own, buffers), name="keepstep-loader-copy", daemon=True
        )
        self._sender.start()
        return offer

    def _send(self, sock: socket.socket, buffers: Sequence[Buffer]) -> None:
        with sock:
            sock.setblocking(True)  # the script may have set a default timeout
            with contextlib.suppress(OSError):  # a refusal has a cost too
                for start in range(0, len(buffers), _BUFFERS_PER_CALL):
                    _write_all(sock.fileno(), buffers[start : start + _BUFFERS_PER_CALL])
            with contextlib.suppress(OSError, struct.error):
                (self._background_s,) = _COST.unpack(sock.recv(_COST.size, socket.MSG_WAITALL))


def _write_all(descriptor: int, buffers: Sequence[Buffer]) -> None:
    left = [memoryview(buffer) for buffer in buffers]
    while left:
        written_bytes = os.writev(descriptor, left)
        while left and written_bytes >= len(left[0]):
            written_bytes -= len(left.pop(0))
        if written_bytes:
            left[0] = left[0][written_bytes:]


@dataclass(slots=True)
class CopyUpload:
    """A checkpoint on its way to the agents. In the end, it has either a `name` or a `failure`."""

    name: str = ""
    failure: str = ""
    began_s: float = field(default_factory=time.monotonic)


class CopyPoint(NamedTuple):
    """Where a loader stood when a copy was made.

    Attributes:
        position: The number of messages or examples before it.
        work_s: How long these have taken.
        restart_s: How much of that a load repeats.
        checksum: That of those examples, for a stream in the rank.
    """

    name: str
    position: int
    work_s: float
    restart_s: float
    checksum: int = 0


class LatestCopy:
    """One loader's newest copy that agents have stored. It replaces its predecessor only then.

    Attributes:
        failure: Why the last offer was not stored, or "".
    """

    def __init__(self, state: tuple[Any, ...] | None = None) -> None:
        self.failure = ""
        self._state = state
        self._arriving: tuple[CopyUpload, CopyPoint] | None = None

    @property
    def point(self) -> CopyPoint | None:
        """The copy, unless it is known to be gone."""
        state = self.state()
        return CopyPoint(*state) if state is not None and keeper.has(state[0]) else None

    def add(self, offer: CopyOffer, position: int, *, work_s: float = 0.0, checksum: int = 0) -> None:
        """Have a newer checkpoint stored."""
        self.state()
        if offer.restart_s > max(MIN_WORK_S, work_s / 2):  # it would spare little, as with one endless shard
            upload = CopyUpload(failure="its reader cannot be copied, and takes most of its time")
            _answer(offer, upload)
        else:
            upload = keeper.accept(offer)
        self._arriving = upload, CopyPoint("", position, work_s, offer.restart_s, checksum)

    def state(self) -> tuple[Any, ...] | None:
        """Return the argument of an equal object, as plain values."""
        if self._arriving is not None:
            upload, point = self._arriving
            if upload.name or upload.failure:
                self._arriving = None
                self.failure = upload.failure
                self._state = tuple(point._replace(name=upload.name)) if upload.name else self._state
        return self._state

    def capture(self) -> tuple[Any, ...] | None:
        """Like `state`, for a snapshot. The copy is kept for as long as that may be restored."""
        if (state := self.state()) is not None:
            keeper.use(state[0])
        return state


@dataclass(slots=True)
class _Kept:
    copy: BufferCopy
    used_commit: int
    renewed_holders: tuple[PeerRoute, ...] | None = None
    stored_s: float = field(default_factory=time.monotonic)
    used_s: float = field(default_factory=time.monotonic)


class OwnLoader(Protocol):
    """A loader that runs in the rank itself, and so is saved at commit points."""

    def save_if_due(self, step: int) -> None: ...


class CopyKeeper:
    """The copies of this process's rank. Until `open`, it takes no offers and finds no copies.

    The training thread calls it. One background thread makes all changes on the agents, so that they are in order.
    """

    def __init__(self) -> None:
        self.own_loaders: weakref.WeakSet[OwnLoader] = weakref.WeakSet()
        self._client: BufferClient | None = None
        self._rank = 0
        self._log: Callable[[str], None] = lambda text: None
        self._lock = threading.Lock()  # guards `_kept`
        self._kept: dict[str, _Kept] = {}
        self._used: set[str] = set()  # by the running capture
        self._last_used: set[str] = set()
        self._pinned: set[str] = set()
        self._preloaded: dict[str, memoryview] = {}
        self._commits = 0
        self._next_check_s = 0.0
        self._holders: set[PeerRoute] = set()  # all that may have a copy
        self._tasks: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None
        self._is_rank = False
        self._has_warned = False

    def open(self, client: BufferClient, rank: int, log: Callable[[str], None]) -> None:
        """Let this process read the copies of `rank`. It stores and deletes them from its first `begin_capture` on."""
        self._client = client
        self._rank = rank
        self._log = log

    # ---- a loader's side ----

    def accept(self, offer: CopyOffer) -> CopyUpload:
        """Start storing a checkpoint."""
        upload = CopyUpload()
        if self._is_rank:  # a loader makes one offer at a time, which bounds the queue
            self._run_later(lambda: self._store(offer, upload))
        else:
            upload.failure = "this process stores no copies"
            _answer(offer, upload)
        return upload

    def use(self, name: str) -> None:
        """Note that the snapshot being captured refers to a copy."""
        self._used.add(name)

    def has(self, name: str) -> bool:
        """Return whether a copy still existed at the last check."""
        kept = self._kept.get(name)
        return kept is not None and bool(kept.copy.holders or kept.copy.file)

    def fetch(self, name: str) -> memoryview | None:
        """Return a copy's bytes, or None if it is gone."""
        if name in self._preloaded:
            return self._preloaded.pop(name)
        if (kept := self._kept.get(name)) is None or self._client is None:
            return None
        if (data := self._client.fetch(self._rank, kept.copy)) is None:
            self._log("the saved buffer of a data loader is gone, so the loader reads more data again")
            kept.copy = BufferCopy(name, kept.copy.size_bytes)
        return data

    # ---- the rank's side ----

    def learn(self, copies: Iterable[BufferCopy]) -> None:
        """Take on the copies that a record lists, before it is restored."""
        with self._lock:
            for copy in copies:
                self._kept.setdefault(copy.name, _Kept(copy, self._commits))
                self._holders.update(copy.holders)

    def preload(self, copies: Sequence[BufferCopy]) -> None:
        """Fetch copies now, which their rank may have replaced by the time of the restore."""
        self.learn(copies)
        self._preloaded = {copy.name: data for copy in copies if (data := self.fetch(copy.name)) is not None}

    def resume(self) -> tuple[BufferCopy, ...]:
        """Call when a takeover has ended. Returns the copies for the record that it has restored."""
        self._is_rank = self._client is not None
        with self._lock:
            self._last_used = set(self._kept)
            return tuple(kept.copy for kept in self._kept.values())

    def begin_capture(self, step: int) -> None:
        """Call at a live rank's commit point, before the heap is captured."""
        self._is_rank = self._client is not None
        self._used = set()
        for loader in list(self.own_loaders):
            loader.save_if_due(step)

    def end_capture(self, *, keeps_previous: bool) -> tuple[BufferCopy, ...]:
        """Return the copies that this commit point's record needs, and delete those that no recent one does.

        Args:
            keeps_previous: The previous snapshot has become a waypoint, which every later warm-up restores.
        """
        self._commits += 1
        previous, self._last_used = self._last_used, self._used
        if not self._kept:
            return ()
        now_s = time.monotonic()
        with self._lock:
            count = len(self._kept)
            for name, kept in list(self._kept.items()):
                if keeps_previous and name in previous:
                    kept.copy = dataclasses.replace(kept.copy, is_lasting=True)
                if name in self._used or kept.copy.is_lasting:
                    kept.used_commit = self._commits
                    kept.used_s = now_s
                elif self._is_obsolete(kept, now_s):
                    del self._kept[name]
            needed = tuple(kept.copy for kept in self._kept.values() if kept.used_commit == self._commits)
            if len(self._kept) < count or (now_s >= self._next_check_s and self._tasks.empty()):
                self._next_check_s = now_s + CHECK_INTERVAL_S
                self._run_later(self._reconcile)
        return needed

    def pin(self, copies: Iterable[BufferCopy]) -> None:
        """Keep these copies until the next call, for a checkpoint that is written in the background. Any thread."""
        self._pinned = {copy.name for copy in copies}

    def release(self) -> None:
        """Delete all copies. No capture follows."""
        self.own_loaders.clear()
        was_rank, self._is_rank = self._is_rank, False
        if was_rank and (self._kept or self._thread):
            self._run_later(self._kept.clear)
            self._run_later(self._reconcile)

    def _is_obsolete(self, kept: _Kept, now_s: float) -> bool:
        # Half of the time for which it was used ends before its successor is replaced in turn.
        grace_s = min(MAX_GRACE_S, (kept.used_s - kept.stored_s) / 2)
        is_old = self._commits - kept.used_commit > KEPT_COMMITS and now_s - kept.used_s >= grace_s
        return is_old and kept.copy.name not in self._pinned

    # ---- the background thread ----

    def _run_later(self, task: Callable[[], None]) -> None:
        self._tasks.put(task)
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="keepstep-loader-copies", daemon=True)
            self._thread.start()

    def _run(self) -> None:
        while True:
            self._tasks.get()()

    def _store(self, offer: CopyOffer, upload: CopyUpload) -> None:
        assert self._client is not None
        try:
            with _connection_of(offer) as sender:
                copy = self._client.put(self._rank, offer.size_bytes, sender.receive_into)
        except (OSError, KeepstepError) as error:
            upload.failure = f"its state of {size(offer.size_bytes)} was not stored ({error})"
            # A loader that is shut down takes its offer with it.
            if isinstance(error, KeepstepError) and not self._has_warned:
                self._has_warned = True
                self._log(f"a recovery will read more of a loader's data again, because {upload.failure}")
        else:
            with self._lock:
                self._kept[copy.name] = _Kept(copy, self._commits)
                self._holders.update(copy.holders)
            upload.name = copy.name
        _answer(offer, upload)

    def _renew_lasting(self) -> None:
        """Store the copies again that no later one replaces, once they have lost a holder."""
        assert self._client is not None
        for kept in list(self._kept.values()):
            copy = kept.copy
            if not copy.is_lasting or len(copy.holders) > 1 or kept.renewed_holders == copy.holders:
                continue
            kept.renewed_holders = copy.holders
            if (data := self._client.fetch(self._rank, copy)) is not None:
                with contextlib.suppress(KeepstepError):
                    holders = self._client.put(self._rank, len(data), _reader_of(data)).holders
                    with self._lock:
                        kept.copy = dataclasses.replace(kept.copy, holders=holders)
                        kept.renewed_holders = holders
                        self._holders.update(holders)

    def _reconcile(self) -> None:
        """Have the agents delete the copies that are not kept, and learn which of the others they still have."""
        assert self._client is not None
        for route in list(self._holders):
            if (held := self._client.keep(route, self._rank, list(self._kept))) is None:
                continue
            with self._lock:
                if not held:
                    self._holders.discard(route)
                for name, kept in self._kept.items():
                    if name not in held and route in kept.copy.holders:
                        holders = tuple(holder for holder in kept.copy.holders if holder != route)
                        kept.copy = dataclasses.replace(kept.copy, holders=holders)
        self._renew_lasting()


def _reader_of(data: memoryview) -> Callable[[memoryview], None]:
    def read_into(piece: memoryview) -> None:
        nonlocal data
        piece[:] = data[: len(piece)]
        data = data[len(piece) :]

    return read_into


@contextlib.contextmanager
def _connection_of(offer: CopyOffer) -> Iterator[BulkConnection]:
    with contextlib.closing(BulkConnection()) as connection:
        connection.attach(socket.socket(fileno=os.dup(offer.connection.fileno())))
        connection.set_timeout(SENDER_TIMEOUT_S)
        yield connection


def _answer(offer: CopyOffer, upload: CopyUpload) -> None:
    """Tell the sender the cost. Closing alone would not wake it if a forked process has inherited the socket."""
    with contextlib.suppress(OSError), offer.connection, _connection_of(offer) as sender:
        sender.send(_COST.pack(time.monotonic() - upload.began_s))
        sender.abort()


keeper = CopyKeeper()
