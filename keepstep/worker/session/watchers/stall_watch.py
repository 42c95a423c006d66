"""A thread that publishes what this rank waits for, and how long it has stood still.

The controller sees which collectives the hosts have entered (`keepstep.core.detection.retries`). Only the worker can
tell whether data still flows, whether its GPU has reached the collective, and whether it could repeat it. CPU time says
nothing about a GPU: the host spins while it waits, and enqueues work that never runs.

The thread's heartbeat shows the agent that the interpreter is not blocked (`keepstep.core.detection.interpreters`).
"""

from __future__ import annotations

import atexit
import contextlib
import threading
import time
from collections.abc import Callable, Hashable
from typing import TYPE_CHECKING, Any

import torch

from keepstep import clock
from keepstep.core.events import ScriptTimeoutsChanged
from keepstep.wire.memory.shared_memory import Phase, RankWait, WaitsFor
from keepstep.worker.groups.gloo import GlooFabric
from keepstep.worker.groups.nccl import NcclFabric
from keepstep.worker.process.cuda_graphs import between_captures, select_gpu
from keepstep.worker.session.timeouts import script_timeouts, timeout_s

if TYPE_CHECKING:
    from keepstep.worker.session.session import Session

INTERVAL_S = 1.0
_JOIN_S = 5.0
FILL_QUEUE_AFTER_S = 5.0
MAX_QUEUE_ENTRIES = 8192  # several times the length of CUDA's launch queue
BLOCKED_LAUNCH_S = 0.02


class _StreamProbe:
    """Tells whether a stream advances. Another thread records its events, since that blocks on a full launch queue."""

    def __init__(self) -> None:
        self._recorder: threading.Thread | None = None
        self._event: Any = None
        self._has_filled_queue = False
        self._has_advanced = False

    def is_stalled(self, stream: Any) -> bool:
        """Return whether the stream has yet to finish the work that it had at an earlier call."""
        if self._recorder is not None and self._recorder.is_alive():
            return True
        if self._event is not None and not self._event.query():
            return True
        self._event = None
        with between_captures(stream=stream) as may_query:
            is_busy = may_query and not stream.query()
        if is_busy:
            self._has_filled_queue = False
            self._start(self._record, stream)
        return False

    def watch_queue(self, stream: Any) -> None:
        """Find out whether a stalled stream still finishes kernels, although its last one is far off.

        An event can only be recorded behind all queued work. But the launch queue is bounded, so a launch that
        blocks on the full queue returns as soon as the GPU takes work from it.
        """
        if not self._has_filled_queue and self._recorder is not None and not self._recorder.is_alive():
            self._has_filled_queue = True
            self._start(self._fill_queue, stream)

    def has_advanced(self) -> bool:
        """Return True once for each time that `watch_queue` has seen progress."""
        if not self._has_advanced:
            return False
        self._has_advanced = self._has_filled_queue = False
        return True

    def _start(self, target: Callable[[Any], None], stream: Any) -> None:
        def run() -> None:
            with contextlib.suppress(RuntimeError):  # the next query reports a failed device
                select_gpu(stream.device)
                with between_captures(stream=stream) as may_record:
                    if may_record:
                        target(stream)

        self._recorder = threading.Thread(target=run, name="keepstep-probe", daemon=True)
        self._recorder.start()

    def _fill_queue(self, stream: Any) -> None:
        filler = torch.cuda.Event()
        for _ in range(MAX_QUEUE_ENTRIES):
            began_s = clock.running_s()
            filler.record(stream)
            if clock.running_s() - began_s >= BLOCKED_LAUNCH_S:
                self._has_advanced = True
                return

    def _record(self, stream: Any) -> None:
        self._event = stream.record_event()

    def close(self) -> None:
        if self._recorder is not None:
            self._recorder.join(_JOIN_S)


class StallWatch:
    """Keeps `heartbeat_ns`, `wait` and `stalled_s` in the worker's shared-memory segment up to date."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._position: Hashable = None
        self._activity: Hashable = None
        self._wait = RankWait()
        self._retryable_s = 0.0
        self._timeouts: ScriptTimeoutsChanged | None = None
        self._probe = _StreamProbe()
        self._asker: threading.Thread | None = None
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="keepstep-stalls", daemon=True)

    def start(self) -> None:
        self._thread.start()
        atexit.register(self._stop)

    def _stop(self) -> None:
        """End the threads, which must not be inside PyTorch when the interpreter exits."""
        if self._thread.is_alive():
            self._stopped.set()
            self._thread.join(_JOIN_S)
            self._probe.close()

    def _run(self) -> None:
        segment = self._session.segment
        try:
            while not self._stopped.is_set():
                segment.uses_gpu = self._session.device_type == "cuda"
                segment.heartbeat_ns = time.monotonic_ns()
                self._report_timeouts()
                self._publish()
                self._stopped.wait(INTERVAL_S)
        finally:
            segment.heartbeat_ns = 0
            segment.wait = RankWait()

    def _report_timeouts(self) -> None:
        session = self._session
        if session.joined and (timeouts := script_timeouts(session)) != self._timeouts:
            self._timeouts = timeouts
            session.link.send(timeouts)

    def _publish(self) -> None:
        segment = self._session.segment
        try:
            self._wait = self._measure_wait()
            segment.stalled_s = self._measure_retryable_s()
        except (RuntimeError, OSError):  # a failed connection is reported by its user
            if isinstance(fabric := self._session.fabric, NcclFabric):
                fabric.check_device()
            self._wait = RankWait()
            segment.stalled_s = self._retryable_s = 0.0
        segment.wait = self._wait

    def _measure_wait(self) -> RankWait:
        session = self._session
        fabric = session.fabric
        position = (session.segment.generation, session.segment.phase_since_ns, session.groups.collectives)
        has_moved = position != self._position
        self._position = position
        if has_moved or fabric is None or session.groups.aborted:
            return RankWait()
        waits_for = self._waits_for(fabric)
        before = self._activity
        self._activity = None if waits_for is WaitsFor.NOTHING else fabric.activity()
        is_stalled = waits_for is self._wait.waits_for and before is not None and before == self._activity
        # Counting samples leaves out the time in which this process was paused or starved.
        return RankWait(waits_for, self._wait.stalled_s + INTERVAL_S if is_stalled else 0.0)

    def _waits_for(self, fabric: GlooFabric) -> WaitsFor:
        if isinstance(fabric, NcclFabric) and fabric.groups and fabric.device.index is not None:
            select_gpu(fabric.device)
            if fabric.is_connecting():
                return WaitsFor.PEERS
            if (on_gpu := self._wait_on_gpu(fabric)) is not None:
                return on_gpu
            if fabric.is_launching():  # NCCL connects an algorithm within its first launch
                return WaitsFor.PEERS
        return WaitsFor.PEERS if self._has_open_call() else WaitsFor.NOTHING

    def _wait_on_gpu(self, fabric: NcclFabric) -> WaitsFor | None:
        stream = fabric.stream or torch.cuda.default_stream(fabric.device)
        is_stream_stalled = self._probe.is_stalled(stream)
        if self._wait.waits_for is WaitsFor.KERNEL and self._wait.stalled_s >= FILL_QUEUE_AFTER_S:
            if self._probe.has_advanced():
                return WaitsFor.NOTHING
            self._probe.watch_queue(stream)
        # A receive may be posted long before its send, so it counts only if it may be what holds up the stream.
        running = [work for work in fabric.running() if is_stream_stalled or not work.is_message]
        if running and running[0].reached.query():
            return WaitsFor.COLLECTIVE
        # An operation on another stream may be queued behind a receive.
        is_in_kernel = is_stream_stalled or (running and len(running) == len(fabric.running()))
        return WaitsFor.KERNEL if is_in_kernel else None

    def _has_open_call(self) -> bool:
        return self._session.groups.any_pending() or self._session.segment.phase is Phase.GATE

    def _measure_retryable_s(self) -> float:
        """Return the segment's `stalled_s`."""
        session = self._session
        fabric = session.fabric
        is_stalled = (
            self._wait.stalled_s > 0
            and self._has_open_call()
            and not session.groups.observing
            and session.segment.step > 0
            and fabric is not None
            and not fabric.is_held_up_locally()
        )
        self._retryable_s = self._retryable_s + INTERVAL_S if is_stalled else 0.0
        is_due = is_stalled and self._retryable_s >= timeout_s(session, "collective")
        return self._retryable_s if is_due and self._can_retry() else 0.0

    def _can_retry(self) -> bool:
        """Ask on another thread: the check reads the GPU, which may be blocked, and the heartbeat must go on."""
        answers: list[bool] = []

        def ask() -> None:
            with contextlib.suppress(RuntimeError):  # the next sample reports a failed device
                answers.append(self._session.groups.can_retry())

        if self._asker is None or not self._asker.is_alive():
            self._asker = threading.Thread(target=ask, name="keepstep-can-retry", daemon=True)
            self._asker.start()
            self._asker.join(INTERVAL_S)
        return any(answers)
