"""`UndoLogService`: takes the entries from this node's spools, stores them, and answers the ranks in a recovery.

One thread reads the spools, a second writes to the checkpoint directory, and a third flushes it. So neither the
event loop nor a recovery waits for that directory. If it hangs for too long, the log says that entries are missing.
"""

from __future__ import annotations

import contextlib
import json
import os
import queue
import shutil
import threading
import time
import zlib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from keepstep.agent.undo.log_writer import UndoLogWriter
from keepstep.agent.undo.spool_reader import Shipment, SpoolReader
from keepstep.checkpoint.undo_log import SPOOL_SUFFIX, LoggedEffect

POLL_S = 0.1
SYNC_INTERVAL_S = 1.0  # a lost node takes at most this much of its log with it, on storage that keeps up
CLOSE_WAIT_S = 5.0
MAX_QUEUED_BYTES = 64 << 20
_ENTRY_BYTES = 600  # in memory
_TOO_SLOW = "the checkpoint directory was too slow"


class SpoolOwner(NamedTuple):
    """A worker that may have a spool.

    Attributes:
        step: Its committed steps.
        is_gone: None of its processes is left.
        was_struck: It has got SIGKILL, and neither from the agent nor for want of memory.
    """

    segment: str
    step: int = 0
    is_gone: bool = True
    was_struck: bool = False


@dataclass(slots=True)
class _Spool:
    reader: SpoolReader
    writer: UndoLogWriter | None
    is_complete: bool = False
    queued_s: float = 0.0


class UndoLogService:
    """Call `close` at the end.

    Args:
        owners: Returns the workers that the agent knows, by number. Any thread calls it.
    """

    def __init__(self, owners: Callable[[], Mapping[int, SpoolOwner]]) -> None:
        self._owners = owners
        self._spools: dict[int, _Spool] = {}
        self._lock = threading.Lock()  # guards the readers
        self._queue: queue.SimpleQueue[tuple[_Spool, Shipment, int] | None] = queue.SimpleQueue()
        self._queued_bytes = 0  # by the readers
        self._written_bytes = 0  # by the writing thread
        self._is_closed = threading.Event()
        self._writing: threading.Thread | None = None

    def start(self) -> None:
        _start_thread(self._poll_until_closed)

    def close(self, *, is_final: bool = True) -> None:
        """Store the rest, within a deadline. Unless `is_final`, the workers go on with the next agent."""
        self._is_closed.set()
        owners = self._owners()
        self.poll(
            {number: owner._replace(is_gone=is_final or owner.is_gone) for number, owner in owners.items()}
        )
        self._queue.put(None)
        if self._writing is not None:
            self._writing.join(CLOSE_WAIT_S)
        with self._lock:
            for spool in self._spools.values():
                spool.reader.close()

    def answer(self, workers: Iterable[int]) -> bytes:
        """Return the recent changes of those of these workers that this node knows, for `RecentChanges.decode`."""
        owners = self._owners()
        known = [number for number in workers if number in owners]
        self.poll(owners)
        logs: dict[int, dict[str, object]] = {}
        with self._lock:
            for number in known:
                with contextlib.suppress(OSError):
                    spool = self._spools.get(number)
                    logs[number] = {} if spool is None else spool.reader.recent()
                    logs[number]["was_struck"] = owners[number].was_struck
        return zlib.compress(json.dumps(logs).encode(), 1)

    def poll(self, owners: Mapping[int, SpoolOwner]) -> None:
        """Read all spools, and queue what they have."""
        with self._lock:
            for number in self._spools.keys() - owners.keys():
                spool = self._spools.pop(number)
                with contextlib.suppress(OSError):
                    self._read(spool, SpoolOwner(""))
                spool.reader.close()
                shutil.rmtree(spool.reader.folder, ignore_errors=True)
            for number, owner in owners.items():
                # The worker has no rank yet, or a cleanup has removed its spool.
                with contextlib.suppress(OSError, ValueError):
                    if number not in self._spools:
                        self._spools[number] = self._open(Path(owner.segment + SPOOL_SUFFIX))
                    self._read(self._spools[number], owner)

    def _open(self, folder: Path) -> _Spool:
        reader = SpoolReader(folder)
        writer = UndoLogWriter(reader.header, folder) if reader.header.checkpoints else None
        return _Spool(reader, writer)

    def _read(self, spool: _Spool, owner: SpoolOwner) -> None:
        if spool.is_complete:
            return
        shipment = spool.reader.read_last() if owner.is_gone else spool.reader.read(owner.step)
        spool.is_complete = owner.is_gone
        if spool.writer is None:
            return
        if self._queued_bytes - self._written_bytes > MAX_QUEUED_BYTES:
            spool.writer.failure = _TOO_SLOW if shipment.entries else spool.writer.failure
            return
        # An empty shipment gives the writer its turn to prune.
        if shipment.entries or shipment.needless_links or time.monotonic() > spool.queued_s + SYNC_INTERVAL_S:
            spool.queued_s = time.monotonic()
            self._queued_bytes += _size_of(shipment)
            self._queue.put((spool, shipment, spool.reader.step))
        if self._writing is None:
            self._writing = _start_thread(self._write_until_closed)
            _start_thread(self._sync_until_closed)

    def _poll_until_closed(self) -> None:
        while not self._is_closed.wait(POLL_S):
            self.poll(self._owners())

    def _write_until_closed(self) -> None:
        while (item := self._queue.get()) is not None:
            spool, shipment, step = item
            assert spool.writer is not None
            spool.writer.write(shipment, step)
            if shipment.entries and shipment.entries[-1].kind is LoggedEffect.EXIT:
                spool.writer.close()
            self._written_bytes += _size_of(shipment)
        for spool in list(self._spools.values()):
            if spool.writer is not None:
                spool.writer.write(Shipment([], {}, []), spool.reader.step)  # a failure, if there is one
                spool.writer.close()

    def _sync_until_closed(self) -> None:
        while not self._is_closed.wait(SYNC_INTERVAL_S):
            for spool in list(self._spools.values()):
                if spool.writer is not None:
                    spool.writer.sync()


def _size_of(shipment: Shipment) -> int:
    texts = sum(len(entry.target) for entry in shipment.entries)
    return _ENTRY_BYTES * len(shipment.entries) + texts + sum(map(len, shipment.copies.values()))


def _start_thread(work: Callable[[], None]) -> threading.Thread:
    thread = threading.Thread(target=work, name="undo-log", daemon=True)
    thread.start()
    return thread


def store_leftovers(segment_dir: Path) -> None:
    """Store what the spools of a killed agent still hold. Their workers must be gone. Returns within a deadline."""
    with contextlib.suppress(OSError, RuntimeError):
        names = [
            name.removesuffix(SPOOL_SUFFIX) for name in os.listdir(segment_dir) if name.endswith(SPOOL_SUFFIX)
        ]
        owners = {number: SpoolOwner(str(segment_dir / name)) for number, name in enumerate(names)}
        UndoLogService(lambda: owners).close()
