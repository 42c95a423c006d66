"""`sampler`: a worker's part in the wait for its node's NCCL collectives (`core/worker/standstill.py`).

While the process has communicators, a thread looks for a request to pause. It calls CUDA only during a pause and after
a failure. A thread that waits never calls CUDA, which may block for good.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple, Protocol

from keepstep.core.worker.standstill import IDLE_QUIET_S, LONG_QUIET_S, CollectiveActivity
from keepstep.wire.memory.shared_memory import WorkerSegment
from keepstep.wire.memory.standstill import POLL_S, StandstillWait

INTERVAL_S = 0.25


class CollectiveSample(NamedTuple):
    """A GPU's unfinished collectives. `state` compares as unequal once it has reached or left any of them."""

    state: object
    quiet_s: float


class SampledCommunicators(Protocol):
    """Communicators that are aborted together. They launch nothing once `aborting` is set."""

    aborting: threading.Event

    def sample_collectives(self) -> CollectiveSample:
        """Query the GPU without waiting for it. Raises RuntimeError if it has failed."""


class CollectiveSampler:
    """Publishes this process's `CollectiveActivity`. Any thread may call it. It does nothing before `attach`.

    Attributes:
        is_paused: Call `wait_while_paused` before the next launch. This is all that a launch costs in a healthy step.
    """

    def __init__(self) -> None:
        self.is_paused = False
        self._segment: WorkerSegment | None = None
        self._opener: Callable[[str, int], int] = os.open
        self._log: Callable[[str], None] = lambda text: None
        self._generations: dict[SampledCommunicators, int] = {}
        self._lock = threading.Lock()  # guards `_generations` and `_thread`
        self._querying = threading.Lock()
        self._wake = threading.Event()
        self._thread: threading.Thread | None = None
        self._states: list[object] | None = None  # None while the worker is free to launch
        self._changed_s = 0.0

    def attach(
        self, segment: WorkerSegment, opener: Callable[[str, int], int], log: Callable[[str], None]
    ) -> None:
        """Use the worker's segment and log. `opener` opens the segments of its peers."""
        self._segment = segment
        self._opener = opener
        self._log = log

    @property
    def has_communicators(self) -> bool:
        """Whether the end of this process could fault other GPUs."""
        return bool(self._generations)

    def is_watching(self, communicators: SampledCommunicators) -> bool:
        """Return whether communicators have begun to connect, and are not released yet."""
        return communicators in self._generations

    def watch(self, communicators: SampledCommunicators) -> None:
        """Sample communicators of the current generation until `release`. Call before they first connect."""
        with self._lock:
            segment = self._segment
            if segment is None or communicators in self._generations or communicators.aborting.is_set():
                return
            if not self._generations:
                _publish_free(segment)  # an old sample would make this worker look silent
            self._generations[communicators] = segment.generation
            segment.nccl_generation = min(self._generations.values())
            if self._thread is None:
                self._thread = threading.Thread(
                    target=self._run, args=(segment,), name="keepstep-standstill", daemon=True
                )
                self._thread.start()

    def release(self, communicators: SampledCommunicators, *, waits: bool = True) -> None:
        """Wait until communicators may be aborted, and stop sampling them. Set their `aborting` first."""
        with self._lock:
            generation = self._generations.get(communicators)
        if generation is None or self._segment is None:
            return
        if waits:
            self._wait("NCCL is aborted", generation)
        with self._lock:
            del self._generations[communicators]
            self._segment.nccl_generation = min(self._generations.values(), default=None)
        # A query must not overlap with the abort. One that is blocked, however, may need the abort to return.
        if self._querying.acquire(timeout=INTERVAL_S):
            self._querying.release()

    def wait_before_exit(self) -> None:
        """Block until this process may end."""
        if self._generations and self._segment is not None:
            self._wait("this worker exits", self._segment.nccl_generation)

    def wait_while_paused(self, communicators: SampledCommunicators) -> None:
        """Delay a launch until the pause ends, or until the communicators are aborted."""
        assert self._segment is not None
        while self._segment.are_launches_paused() and not communicators.aborting.wait(POLL_S):
            pass

    def forget_in_child(self) -> None:
        """Detach a forked child, which has neither the thread nor the communicators."""
        self._segment = None
        self._generations = {}
        self.is_paused = False

    def _wait(self, action: str, generation: int | None) -> None:
        assert self._segment is not None
        wait = StandstillWait(action, generation, lambda text: self._log(f"warning: {text}"))
        wait.run(Path(self._segment.path).parent, self._opener, self._wake.set)

    # ---- the thread -----------------------------------------------------------------------------

    def _run(self, segment: WorkerSegment) -> None:
        while True:
            self._wake.clear()
            self.is_paused = segment.are_launches_paused()
            with self._querying:
                self._publish(segment)
            self._wake.wait(POLL_S if self.is_paused else INTERVAL_S)

    def _publish(self, segment: WorkerSegment) -> None:
        watched = list(self._generations)
        # After a failure, the samples begin early. The quiet period has then often passed before anybody waits.
        if not (watched and (self.is_paused or all(each.aborting.is_set() for each in watched))):
            self._states = None
            _publish_free(segment)
            return
        sampled_s = time.monotonic()
        samples = [_sample(communicators) for communicators in watched]
        states = [sample.state for sample in samples]
        if states != self._states:
            self._states = states
            self._changed_s = time.monotonic()
        segment.collective_activity = CollectiveActivity(
            sampled_s=sampled_s, changed_s=self._changed_s, quiet_s=max(sample.quiet_s for sample in samples)
        )


def _sample(communicators: SampledCommunicators) -> CollectiveSample:
    try:
        return communicators.sample_collectives()
    except RuntimeError:  # a GPU that has failed runs no kernels
        return CollectiveSample(state=None, quiet_s=IDLE_QUIET_S)


def _publish_free(segment: WorkerSegment) -> None:
    now_s = time.monotonic()
    segment.collective_activity = CollectiveActivity(sampled_s=now_s, changed_s=now_s, quiet_s=LONG_QUIET_S)


sampler = CollectiveSampler()
os.register_at_fork(after_in_child=sampler.forget_in_child)
