"""The workers of one iterator, as a state that a snapshot can hold and from which they can be restarted."""

from __future__ import annotations

import contextlib
import queue
import time
import weakref
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import torch
from torch.utils.data._utils.worker import _ResumeIteration

from keepstep import clock
from keepstep.transparent import sandbox
from keepstep.transparent.loaders import scope, shared_values
from keepstep.transparent.loaders.origin import Origin, Rewind, rewound
from keepstep.transparent.loaders.packing import pack, unpack
from keepstep.transparent.loaders.processes import Processes
from keepstep.transparent.loaders.progress import (
    CaughtUp,
    Progress,
    Receipt,
    Repeating,
    RepeatMore,
    StopRecording,
)
from keepstep.transparent.loaders.read_ahead import SeenObjects
from keepstep.transparent.loaders.rereading import Meter, Rereading, RereadingInterruptedError
from keepstep.transparent.loaders.worker import roots_of
from keepstep.transparent.snapshot import UncopyableError

MAX_LOG_BYTES = 32 << 20  # per worker
CATCH_UP_S, CATCH_UP_FACTOR = 120.0, 10  # the longest standstill, and its growth with the work to repeat
POLL_S = 1.0
_FIX = (
    "Keep the dataset's changing state small and in Python objects, or use workers that are not persistent."
)

running: weakref.WeakSet[WorkerPool] = weakref.WeakSet()


@dataclass(slots=True)
class _Worker:
    """One worker. `progress` is None once it has been told to exit."""

    arguments: tuple[Any, ...]
    progress: Progress | None = field(default_factory=Progress)
    ended: bool = False
    is_recording: bool = True
    obstacle: str = ""
    replies: deque[tuple[Receipt, Any]] = field(default_factory=deque)  # received, but not yet consumed


class WorkerPool:
    """Passes messages between an iterator and its workers, and records them.

    Replies are handed over in the order of the requests, which is one of the orders that PyTorch allows for. So
    the iterator never holds a prefetched batch, and its state does not depend on timing.

    Attributes:
        processes: None while the pool is dormant: after a restore, until it is needed.
        finished: The iterator has shut its workers down.
    """

    def __init__(
        self, start_method: str = "", pin_device: str | None = None, *, in_order: bool = True
    ) -> None:
        self.processes: Processes | None = None
        self.finished = False
        self._start_method, self._pin_device, self._in_order = start_method, pin_device, in_order
        self._loop: Callable[..., None] | None = None
        self._workers: list[_Worker] = []
        # Worker, message, whether it asks for a batch.
        self._pending: deque[tuple[int, bytes, bool]] = deque()
        self._origin: Origin | None = None
        self._rewind: Rewind = ((), (), "")
        self._catching_up: Counter[int] = Counter()  # by worker, its outstanding `CaughtUp`
        self._shared_checksums: list[int] = []
        self._doubt = self._unpackable = self._omission = ""
        self.other_checksum: int | None = None
        self._unrepeated = 0  # about how many messages the restarted workers have left
        self._created_ns = time.monotonic_ns()  # tells this iterator's snapshots from those of others
        self._is_ahead = False
        self._shadow_root: str | None = None  # of the sandbox in which they read ahead
        self._seen: SeenObjects | None = None  # by workers that read ahead

    # ---- the iterator's side ----

    def start_worker(self, loop: Callable[..., None], arguments: tuple[Any, ...]) -> None:
        if self.processes is None:
            self._create_processes()
        assert self.processes is not None
        self.processes.start(len(self._workers), loop, arguments, None)
        self._loop = loop
        self._workers.append(_Worker(arguments))
        if scope.is_recording:
            self._origin = self._origin or Origin(roots_of(arguments))

    def send(self, number: int, message: object) -> None:
        if message is None:
            if not self.finished:
                self._workers[number].progress = None
            if self.processes is not None and number in self.processes.requests:
                self.processes.requests[number].put(None)
            return
        processes = self._wake()
        if isinstance(message, _ResumeIteration):
            vars(message)["shared"] = shared_values.export()
        try:
            packed = pack(message) if scope.is_recording else b""
        except Exception as error:
            packed, self._unpackable = b"", repr(error)
        self._pending.append((number, packed, isinstance(message, tuple)))
        if number in processes.requests:
            if self._workers[number].is_recording and not scope.is_recording:
                self._workers[number].is_recording = False
                processes.requests[number].put(StopRecording())
            processes.requests[number].put(message)

    def receive(self, timeout_s: float | None) -> tuple[Any, Any]:
        """Return the next reply as PyTorch's worker sent it. Raises queue.Empty."""
        processes = self._wake()
        while (position := self._next_ready()) is None:
            self._collect(timeout_s)
        number, message, is_request = self._pending[position]
        del self._pending[position]
        worker = self._workers[number]
        receipt, data = worker.replies.popleft()
        processes.note_delivery(number)
        shared_values.merge(receipt.shared)
        worker.ended, worker.obstacle = receipt.ended, receipt.obstacle
        self._omission = self._omission or (receipt.omission and f"worker {number}: {receipt.omission}")
        progress = worker.progress if scope.is_recording else None
        if progress is not None and (receipt.checkpoint or progress.size_bytes <= MAX_LOG_BYTES):
            progress.add(message, receipt, is_request=is_request)
        return receipt.key, data

    def finish(self) -> None:
        self.finished, self._origin, self._workers = True, None, []
        self._rewind = ((), (), "")
        self._pending.clear()
        running.discard(self)
        if self.processes is not None:
            self.processes.finish()

    def _next_ready(self) -> int | None:
        """Return the position of the message whose reply is next, dropping requests that get no reply."""
        position, blocked = 0, set()
        while position < len(self._pending):
            number, _, is_request = self._pending[position]
            worker = self._workers[number]
            if number not in blocked:
                if is_request and (worker.ended or worker.progress is None):
                    del self._pending[position]
                    continue
                if worker.replies:
                    return position
                if self._in_order:
                    break
                blocked.add(number)
            position += 1
        return None

    def _collect(self, timeout_s: float | None) -> None:
        assert self.processes is not None
        header, data = self.processes.receive(timeout_s)
        if isinstance(header, Repeating):
            self._unrepeated -= header.messages
        elif isinstance(header, CaughtUp):
            self._catching_up -= Counter([header.worker])
            if header.other_checksum is not None:  # a sum does not depend on the order of the reports
                self.other_checksum = (self.other_checksum or 0) + header.other_checksum
        else:
            self._workers[header.worker].replies.append((header, data))
            return
        if header.doubt and not self._doubt:
            self._doubt = f"worker {header.worker}: {header.doubt}"

    # ---- snapshots ----

    def capture(self) -> dict[str, Any] | None:
        """Return the state for `restore`. Raises UncopyableError."""
        if self.finished:
            return None
        if self._unpackable:
            reason = f"the indices from its sampler cannot be recorded ({self._unpackable})"
            raise UncopyableError(reason, "Let the sampler yield plain values.")
        for worker in self._workers:
            if worker.progress is not None and worker.progress.size_bytes > MAX_LOG_BYTES:
                reason = (
                    f"a loader worker has too many batches to repeat, and cannot be saved: {worker.obstacle}"
                )
                raise UncopyableError(reason, _FIX)
        rewind = self._origin.rewind() if self._origin else self._rewind
        self._rewind = (*self._rewind[:2], rewind[2])
        return {
            "options": (self._start_method, self._pin_device, self._in_order, self._loop),
            "workers": tuple((worker.arguments, worker.ended) for worker in self._workers),
            "pending": tuple(self._pending),
            "rewind": rewind,
            "created": self._created_ns,
            "progress": tuple(worker.progress and worker.progress.state() for worker in self._workers),
        }

    def omission_reason(self) -> str | None:
        """After `capture`, return why a restore is already known not to be exact, or None."""
        unordered = (
            None if self._in_order else "it has in_order=False, so the order of its batches depends on timing"
        )
        return None if self.finished else self._omission or self._rewind[2] or unordered

    def rereading(self) -> Rereading | None:
        """Return how long the slowest of the restarted workers would repeat batches."""
        times_s = [worker.progress.rereading_s if worker.progress else 0.0 for worker in self._workers]
        if not times_s:
            return None
        slowest = self._workers[times_s.index(max(times_s))]
        obstacle = slowest.obstacle or (slowest.progress.copy.failure if slowest.progress else "")
        reason = obstacle and f"a loader worker cannot be saved: {obstacle}"
        return Rereading(max(times_s), self._name(), reason, is_parallel=True)

    def restore(self, state: dict[str, Any] | None) -> None:
        """Take on a captured state, in a new pool. It stays dormant, because tensors may not have arrived yet."""
        if state is None:
            self.finished = True
            return
        self._start_method, self._pin_device, self._in_order, self._loop = state["options"]
        self._workers = [
            _Worker(arguments, progress and Progress.from_state(progress), ended)
            for (arguments, ended), progress in zip(state["workers"], state["progress"], strict=True)
        ]
        self._pending, self._rewind = deque(state["pending"]), state["rewind"]
        self._created_ns = state.get("created", self._created_ns)  # releases up to 0.6.0 have stored none

    def suspend(self) -> None:
        """Stop the workers. They are restarted if the iterator is used again."""
        if self.processes is not None:
            self._rewind = self._origin.rewind() if self._origin else self._rewind
            processes, self.processes, self._origin = self.processes, None, None
            running.discard(self)
            processes.stop()
            for worker in self._workers:
                worker.replies.clear()

    def resume(self) -> None:
        """Restart the workers of a dormant pool, without waiting for them."""
        if not self.finished:
            self._wake()

    def catch_up(self) -> str | None:
        """Wait until the restarted workers have caught up, and return why they may differ, or None."""
        self._await_workers()
        if self._origin is not None and self._origin.shared_checksums() != self._shared_checksums:
            self._doubt = self._doubt or "its workers write to shared memory, and have done so again"
        doubt = self._doubt or self.omission_reason()
        return f"{self._name()} may not continue exactly: {doubt}" if doubt else None

    def _await_workers(self) -> None:
        work_s = max((worker.progress.work_s for worker in self._workers if worker.progress), default=0.0)
        limit_s = CATCH_UP_S + CATCH_UP_FACTOR * work_s
        deadline_s = clock.running_s() + limit_s
        total = self._unrepeated
        # Interrupted workers read on by themselves.
        with contextlib.suppress(RereadingInterruptedError), Meter(self._name(), total) as meter:
            while self._catching_up and self.processes is not None and not (self._is_ahead and self._doubt):
                try:
                    self._collect(POLL_S)
                except queue.Empty:
                    alive = all(self.processes.workers[number].is_alive() for number in self._catching_up)
                    if not alive or clock.running_s() > deadline_s:
                        self._doubt = self._doubt or "its workers did not repeat their last batches"
                        break
                else:
                    deadline_s = clock.running_s() + limit_s
                if not self._catching_up:
                    self._unrepeated = 0
                meter.show(total - self._unrepeated)

    def _wake(self) -> Processes:
        if self.processes is not None:
            return self.processes
        processes = self._create_processes()
        assert self._loop is not None
        with rewound(self._rewind):
            self._take_origin()
            if self._is_ahead:
                self._seen = SeenObjects(roots_of(self._workers[0].arguments))
            for number, worker in enumerate(self._workers):
                if worker.progress is not None:
                    processes.start(number, self._loop, worker.arguments, worker.progress)
        processes.watch()
        self._catching_up = Counter(processes.workers.keys())
        self._unrepeated = sum(worker.progress.message_count() for worker in self._workers if worker.progress)
        self._send_pending(processes)
        return processes

    def _take_origin(self) -> None:
        self._origin = Origin(roots_of(self._workers[0].arguments), self._rewind[2])
        self._shared_checksums = self._origin.shared_checksums()

    def _send_pending(self, processes: Processes) -> None:
        for number, message, _ in self._pending:
            if number in processes.requests:
                processes.requests[number].put(unpack(message))

    # ---- reading ahead: see `ReadsAhead` ----

    def copy_to_read_ahead(self) -> WorkerPool:
        copy = WorkerPool()
        copy.restore(self.capture())
        copy._pending.clear()
        copy._is_ahead = True
        copy._shadow_root = sandbox.shadow_root()
        return copy

    def continue_from(self, earlier: WorkerPool) -> bool:
        processes = earlier.processes
        if earlier._created_ns != self._created_ns or processes is None or earlier._seen is None:
            return False
        missing = {}
        for number in processes.workers:
            progress = self._workers[number].progress
            reached = earlier._workers[number].progress
            if progress is None or reached is None or (entries := progress.entries_after(reached)) is None:
                return False
            missing[number] = entries
        with rewound(self._rewind):
            if not earlier._seen.has_memory_of(SeenObjects(roots_of(self._workers[0].arguments))):
                return False
            self._take_origin()
        self.processes = processes
        earlier.processes = None
        running.add(self)
        self._seen = earlier._seen if self._is_ahead else None
        self._catching_up = earlier._catching_up + Counter(missing.keys())
        self._unrepeated = earlier._unrepeated + sum(map(len, missing.values()))
        for number, entries in missing.items():
            processes.requests[number].put(
                RepeatMore(entries, None if self._is_ahead else earlier._shadow_root)
            )
        self._send_pending(processes)
        return True

    def hold(self) -> None:
        running.discard(self)

    def start_over(self) -> None:
        self.suspend()
        self._doubt = ""
        self.other_checksum = None

    def _create_processes(self) -> Processes:
        self.processes = Processes(torch.multiprocessing.get_context(self._start_method), self._pin_device)
        running.add(self)
        return self.processes

    def _name(self) -> str:
        return f"the DataLoader of {type(roots_of(self._workers[0].arguments)['dataset']).__name__}"
