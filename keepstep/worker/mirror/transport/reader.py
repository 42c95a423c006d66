"""Read and verify a mirror's entries: in the memory of the node's own agent, or else over its connection."""

from __future__ import annotations

import contextlib
import functools
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from keepstep.errors import KeepstepError
from keepstep.wire.memory import mirror_memory
from keepstep.wire.memory.mirror_memory import RequestFile
from keepstep.wire.mirrors import MirrorEntry, MirrorGet, MirrorRelease, MirrorReply
from keepstep.wire.transport.bulk import BulkConnection
from keepstep.worker.mirror.transport.bodies import LARGE_BYTES, copy_bytes, is_intact, new_buffer
from keepstep.worker.mirror.transport.writer import MirrorError, receive_reply
from keepstep.worker.process.counters import COUNTERS
from keepstep.worker.tensors.buffers import memory_of

FAILURES = (OSError, ValueError, KeepstepError)
MAPPED_AHEAD = 3  # entries; checksums are slower than a copy, above all one to a GPU
MAX_AHEAD_BYTES = 256 << 20  # a larger entry is not worth a second receive buffer


@dataclass(slots=True)
class _Body:
    """An entry's unverified bytes."""

    entry: MirrorEntry
    data: memoryview
    checksums: bytes


class MirrorReader:
    """Reads the entries of one mirror. `entries` lists them as of the lookup, oldest first.

    Methods are thread-safe, and raise MirrorError. `map`, `verify` and `release` serve `EntryPipeline`.
    """

    def __init__(
        self,
        node: str,
        connection: BulkConnection,
        opened: MirrorReply,
        entries: dict[str, MirrorEntry],
        warn: Callable[[str], None],
        request_file: RequestFile | None,
    ) -> None:
        self.node = node
        self.entries = entries
        self._connection = connection
        self._file = opened.file
        self._unshared_reason = opened.unshared_reason
        self._warn = warn
        self._request_file = request_file
        self._requesting = threading.Lock()
        self._failure: str | None = None

    def read(self, key: str, into: memoryview | None = None) -> memoryview:
        """Return an entry's verified bytes, in a new buffer or at the start of `into`."""
        entry = _listed(self, key)
        data = new_buffer(entry.size_bytes) if into is None else into.cast("B")[: entry.size_bytes]
        if len(data) < entry.size_bytes:
            raise MirrorError(f"the entry {key} has {entry.size_bytes} bytes, but its buffer has {len(data)}")
        if (body := self.map(entry)) is not None:
            try:
                copy_bytes(data, self.verify(body))
            finally:
                self.release(body)
            return data
        with self._request(MirrorGet(key=key, serial=entry.serial)):
            self._connection.receive_into(data)
            checksums = self._connection.receive_frame()
        return self.verify(_Body(entry, data, checksums))

    def map(self, entry: MirrorEntry) -> _Body | None:
        """Map an entry read-only until `release`. Return None if it is small or its memory cannot be shared."""
        if entry.size_bytes < LARGE_BYTES:
            return None
        if (file := self._file) is not None:
            with self._request(MirrorGet(key=entry.key, serial=entry.serial, shared=True)) as reply:
                body = _Body(entry, memoryview(b""), self._connection.receive_frame())
            try:
                body.data = mirror_memory.map_entry(file, reply.extents, entry.size_bytes, self._request_file)
            except OSError as error:
                self._unshared_reason = f"the agent's memory cannot be mapped ({error})"
                self._file = None
                self.release(body)
            else:
                return body
        if reason := self._unshared_reason:
            COUNTERS.mirror_tcp_reason = reason
            self._warn(
                f"the mirror on {self.node} is read over TCP, which is slower than shared memory: {reason}"
            )
        return None

    def verify(self, body: _Body) -> memoryview:
        """Return a body's bytes if they match its checksums."""
        if not is_intact(body.data, body.checksums):
            raise MirrorError(
                f"the entry {body.entry.key} of the mirror on {self.node} is corrupt", corrupt=True
            )
        return body.data

    def release(self, body: _Body) -> None:
        """Finish with a mapped entry. Nothing that was read from it may be trusted unless this succeeds.

        An agent reuses or frees the memory once the connection has ended. So only its answer shows that the
        bytes stayed as they were verified, or that a mismatch was corruption.
        """
        body.data = memoryview(b"")
        with self._request(MirrorRelease(serial=body.entry.serial)):
            pass

    def close(self) -> None:
        """Close the connection, which fails a running read."""
        self._connection.abort()
        with self._requesting:
            self._connection.close()

    @contextlib.contextmanager
    def _request(self, request: MirrorGet | MirrorRelease) -> Iterator[MirrorReply]:
        """Yield the reply, and hold the connection for what follows it."""
        with self._requesting:
            try:
                self._connection.send_message(request)
                yield receive_reply(self._connection)
            except FAILURES as error:
                self._connection.close()
                self._failure = self._failure or str(error)  # later requests fail only because of the first
                raise MirrorError(f"cannot read the mirror on {self.node}: {self._failure}") from error


class _PendingEntry:
    """Runs `prepare`, which returns an entry's verified bytes: on a thread if `ahead`, or else in `result`."""

    def __init__(self, prepare: Callable[[], memoryview], mapped: _Body | None, *, ahead: bool) -> None:
        self.mapped = mapped
        self._prepare = prepare
        self._outcome: memoryview | Exception | None = None
        self._thread = (
            threading.Thread(target=self._run, name="keepstep-mirror-read", daemon=True) if ahead else None
        )
        if self._thread is not None:
            try:
                self._thread.start()
            except RuntimeError:  # the process has too many threads, or is exiting
                self._thread = None

    def abandon(self) -> None:
        """Drop the bytes. A traceback that kept one mapping would keep the whole mirror of a dead agent."""
        self._wait()
        self._outcome = None
        if self.mapped is not None:
            self.mapped.data = memoryview(b"")

    def _wait(self) -> None:
        if self._thread is not None:
            self._thread.join()  # its request has a deadline

    def result(self) -> memoryview:
        self._wait()
        if isinstance(self._outcome, Exception):
            raise self._outcome
        return self._prepare() if self._outcome is None else self._outcome

    def _run(self) -> None:
        try:
            self._outcome = self._prepare()
        except Exception as error:
            self._outcome = error


class EntryPipeline:
    """Reads entries in order. While the caller uses one, threads receive and verify the next ones.

    Those threads touch no GPU, and never outlive a call. Mapped entries need no buffer, and others share two.

    Args:
        reader: May also be a stand-in that has only `node`, `entries` and `read`.
        pinned: Whether to receive into pinned memory, which PyTorch keeps afterwards.
    """

    def __init__(self, reader: MirrorReader, *, pinned: bool = False) -> None:
        self._reader = reader
        self._pinned = pinned
        self._buffers = [memoryview(b""), memoryview(b"")]

    def read_each(self, keys: Sequence[str], use: Callable[[Tensor], object]) -> None:
        """Call `use` with each entry's verified bytes, which it must neither change nor keep. None may be empty.

        Raises:
            MirrorError: Then whatever `use` has copied is invalid.
        """
        reader = self._reader
        entries = [_listed(reader, key) for key in keys]
        largest_bytes = max((entry.size_bytes for entry in entries), default=0)
        has_agent = isinstance(reader, MirrorReader)
        buffer_count = 2 if has_agent and largest_bytes <= MAX_AHEAD_BYTES else 1
        pending: deque[_PendingEntry] = deque()

        def use_all_but(count: int) -> None:
            while len(pending) > count:
                use(torch.frombuffer(pending[0].result(), dtype=torch.uint8))
                if (mapped := pending.popleft().mapped) is not None:
                    reader.release(mapped)

        try:
            for index, entry in enumerate(entries):
                use_all_but(MAPPED_AHEAD)
                if has_agent and (body := reader.map(entry)) is not None:
                    pending.append(_PendingEntry(functools.partial(reader.verify, body), body, ahead=True))
                    continue
                use_all_but(buffer_count - 1)
                is_large = entry.size_bytes >= LARGE_BYTES
                into = self._buffer(index % buffer_count, largest_bytes) if is_large else None
                read = functools.partial(reader.read, entry.key, into)
                pending.append(_PendingEntry(read, None, ahead=is_large and buffer_count > 1))
            use_all_but(0)
        finally:
            for unused in pending:
                unused.abandon()
            for unused in pending:
                if unused.mapped is not None:
                    reader.release(unused.mapped)

    def _buffer(self, index: int, size_bytes: int) -> memoryview:
        if len(self._buffers[index]) < size_bytes:
            self._buffers[index] = memoryview(b"")  # free it first
            memory = torch.empty(size_bytes, dtype=torch.uint8, device="cpu", pin_memory=self._pinned)
            self._buffers[index] = memory_of(memory)
        return self._buffers[index]


def read_tensor(reader: MirrorReader, key: str, into: Tensor) -> None:
    """Fill a flat uint8 tensor on any device with an entry of its size. Raises MirrorError."""
    if into.is_cpu:
        reader.read(key, memory_of(into))
    else:
        EntryPipeline(reader).read_each([key], into.copy_)


def _listed(reader: MirrorReader, key: str) -> MirrorEntry:
    if key not in reader.entries:
        raise MirrorError(f"the mirror on {reader.node} has no entry {key}")
    return reader.entries[key]
