"""Detect stopped and hung workers from the samples that a node's agent takes.

A worker is suspected if it is stopped (state T), if it reports impossible values, or if it shows no CPU, I/O
or collective activity for longer than the hang timeout while other ranks wait for it. A slow worker is not
suspected: any computation or I/O counts as progress, as does computation by its child processes. This module
only reports suspicions.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

STOPPED = "T"  # lowercase "t" is a debugger stop, which is not a failure
BLOCKED_IN_KERNEL = "D"
VIOLATION = "violation"  # key of a suspicion's evidence
DEFAULT_HANG_TIMEOUT_S = 600.0
# Scripts download, evaluate and save in these phases, so a short hang timeout does not apply.
SLOW_PHASES = frozenset({"SETUP", "ASIDE"})
# More CPU time than a stack dump takes: the worker is computing again.
RESUMED_CPU_S = 0.1
# In these phases no other rank can be waiting for the worker.
IDLE_PHASES = frozenset({"WAITING", "PARKED", "DONE"})


@dataclass(frozen=True, slots=True, kw_only=True)
class HangConfig:
    """Thresholds of hang detection. Raises ValueError for an invalid value.

    Attributes:
        stopped_s: How long a worker may stay in state T before it is reported.
        hang_timeout_s: How long it may be inactive while others wait. 0 disables the limit. None uses the
            larger of `floor_s` and `pace_factor` times the longest recent step.
        patience_s: The minimum limit in `SLOW_PHASES` and during uninterruptible I/O.
        repeat_s: Interval for repeating a suspicion, which a crashed controller may have lost.
        doubt_s: Inactivity after which child processes, such as a compiler, are also sampled.
        min_child_share: Share of one core that the children must use together to count as progress. It is
            above zero because monitoring processes always use some.
    """

    stopped_s: float = 0.5
    hang_timeout_s: float | None = None
    floor_s: float = DEFAULT_HANG_TIMEOUT_S
    pace_factor: float = 20.0
    patience_s: float = DEFAULT_HANG_TIMEOUT_S
    repeat_s: float = 5.0
    min_cpu_s: float = 0.02
    min_cpu_share: float = 0.02
    min_io_bytes: int = 65_536
    doubt_s: float = 3.0
    min_child_share: float = 0.2
    kept_steps: int = 32

    def __post_init__(self) -> None:
        if self.hang_timeout_s is not None and not self.hang_timeout_s >= 0:
            raise ValueError(f"hang_timeout_s must be at least 0, not {self.hang_timeout_s}")
        if self.floor_s < 10.0:
            raise ValueError(
                f"floor_s must be at least 10 s, not {self.floor_s}: slow workers would be killed"
            )
        if self.stopped_s <= 0 or self.pace_factor < 1 or self.patience_s <= 0:
            raise ValueError("stopped_s and patience_s must be above 0, and pace_factor at least 1")


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """One sample of one worker.

    Attributes:
        state: The state letter from /proc/PID/stat.
        cpu_s: Cumulative over all threads, as is `io_bytes`.
        phase: The phase name from its shared-memory segment.
        others_wait: Other ranks are waiting for it.
        children_cpu_s: CPU time of its descendants, or None if not sampled (see `HangDetector.inactive_workers`).
        violation: A description of an impossible value that the worker reported, if any.
    """

    worker: int
    state: str
    cpu_s: float
    io_bytes: int
    collectives: int
    step: int = 0
    phase: str = "STEP"
    phase_age_s: float = 0.0
    others_wait: bool = False
    children_cpu_s: float | None = None
    violation: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Suspicion:
    """A worker to report. `since_s` is the first evidence, on the caller's clock."""

    worker: int
    reason: str
    since_s: float
    evidence: Mapping[str, Any] = field(default_factory=dict)
    sample: Sample | None = None  # progress since this sample refutes the suspicion; None: irrefutable


@dataclass(slots=True)
class _WorkerTracker:
    """Per-worker tracking: its last progress, when it stopped, and the first (time, CPU) sample of its
    children.
    """

    mark: Sample
    mark_s: float
    step: int
    step_s: float
    stopped_since_s: float | None = None
    reported_s: float | None = None
    children: tuple[float, float] | None = None


class HangDetector:
    """The hang detector of one node. `step` takes simultaneous samples of all workers."""

    def __init__(self, config: HangConfig | None = None) -> None:
        self.config = config or HangConfig()
        self._watches: dict[int, _WorkerTracker] = {}
        self._step_times_s: deque[float] = deque(maxlen=self.config.kept_steps)

    def step(self, samples: Sequence[Sample], now_s: float) -> list[Suspicion]:
        """Check every live worker and return the suspicions to report. `now_s` must not decrease."""
        self._watches = {s.worker: self._watches[s.worker] for s in samples if s.worker in self._watches}
        found = []
        for sample in samples:
            watch = self._watches.setdefault(
                sample.worker, _WorkerTracker(mark=sample, mark_s=now_s, step=sample.step, step_s=now_s)
            )
            self._record_step_time(watch, sample, now_s)
            suspicion = (
                _protocol_violation(sample, now_s)
                or self._stopped(watch, sample, now_s)
                or self._silent(watch, sample, now_s)
            )
            due = watch.reported_s is None or now_s - watch.reported_s >= self.config.repeat_s
            if suspicion is not None and due:
                watch.reported_s = now_s
                found.append(suspicion)
        return found

    def inactive_workers(self, now_s: float) -> frozenset[int]:
        """Return the workers that have been inactive long enough for their children to be sampled too."""
        return frozenset(
            number for number, watch in self._watches.items() if now_s - watch.mark_s >= self.config.doubt_s
        )

    def hang_limit_s(self, sample: Sample) -> float:
        """Return how long this worker may be inactive while others wait for it."""
        config = self.config
        if config.hang_timeout_s is None:
            limit_s = max(config.floor_s, config.pace_factor * max(self._step_times_s, default=0.0))
        else:
            limit_s = config.hang_timeout_s or math.inf
        if sample.phase in SLOW_PHASES or sample.state == BLOCKED_IN_KERNEL:
            return max(limit_s, config.patience_s)
        return limit_s

    def _record_step_time(self, watch: _WorkerTracker, sample: Sample, now_s: float) -> None:
        # The time before the first commit includes imports and compilation, so it is not a step time.
        if sample.step > watch.step > 0:
            self._step_times_s.append((now_s - watch.step_s) / (sample.step - watch.step))
        if sample.step != watch.step:
            watch.step, watch.step_s = sample.step, now_s

    def _stopped(self, watch: _WorkerTracker, sample: Sample, now_s: float) -> Suspicion | None:
        if sample.state != STOPPED:
            watch.stopped_since_s = None
            return None
        if watch.stopped_since_s is None:
            watch.stopped_since_s = now_s
            watch.reported_s = None
        stopped_s = now_s - watch.stopped_since_s
        if stopped_s < self.config.stopped_s:
            return None
        return Suspicion(
            worker=sample.worker,
            reason=f"stopped (state T) for {stopped_s:.1f} s",
            since_s=watch.stopped_since_s,
            evidence=_evidence(sample, stopped_s),
            sample=sample,
        )

    def _silent(self, watch: _WorkerTracker, sample: Sample, now_s: float) -> Suspicion | None:
        if self._made_progress(watch, sample, now_s) or not sample.others_wait or sample.phase in IDLE_PHASES:
            watch.mark, watch.mark_s, watch.children = sample, now_s, None
            if sample.state != STOPPED:
                watch.reported_s = None
            return None
        silent_s, limit_s = now_s - watch.mark_s, self.hang_limit_s(sample)
        if silent_s <= limit_s:
            return None
        return Suspicion(
            worker=sample.worker,
            reason=(
                f"no CPU, I/O or collective activity for {silent_s:.1f} s (limit {limit_s:.1f} s) in "
                f"phase {sample.phase.lower()} while other ranks wait"
            ),
            since_s=watch.mark_s,
            evidence=_evidence(sample, silent_s),
            sample=sample,
        )

    def _made_progress(self, watch: _WorkerTracker, sample: Sample, now_s: float) -> bool:
        """Return whether the worker progressed since the mark, ignoring the little CPU that a heartbeat uses."""
        config, mark = self.config, watch.mark
        if sample.state == STOPPED.lower():
            return True
        threshold_s = max(config.min_cpu_s, config.min_cpu_share * (now_s - watch.mark_s))
        return (
            sample.collectives != mark.collectives
            or sample.step != mark.step
            or sample.phase != mark.phase
            or sample.cpu_s - mark.cpu_s >= threshold_s
            or sample.io_bytes - mark.io_bytes >= config.min_io_bytes
            or self._children_are_busy(watch, sample, now_s)
        )

    def _children_are_busy(self, watch: _WorkerTracker, sample: Sample, now_s: float) -> bool:
        """Return whether the worker's child processes are computing."""
        if sample.children_cpu_s is None:
            return False
        if watch.children is None:
            watch.children = (now_s, sample.children_cpu_s)
        since_s, used_s = watch.children
        spent_s = now_s - since_s
        return spent_s >= 1.0 and sample.children_cpu_s - used_s >= self.config.min_child_share * spent_s


def has_resumed(suspicion: Suspicion, sample: Sample) -> bool:
    """Return whether a later sample shows that a stopped or hung worker is running again."""
    before = suspicion.sample
    if before is None or sample.state == STOPPED:
        return False
    return (
        before.state == STOPPED
        or (sample.step, sample.phase, sample.collectives) != (before.step, before.phase, before.collectives)
        or sample.cpu_s - before.cpu_s >= RESUMED_CPU_S
    )


def _protocol_violation(sample: Sample, now_s: float) -> Suspicion | None:
    if not sample.violation:
        return None
    return Suspicion(
        worker=sample.worker,
        reason=f"protocol violation in its shared-memory segment: {sample.violation}",
        since_s=now_s,
        evidence={**_evidence(sample, 0.0), VIOLATION: sample.violation},
    )


def _evidence(sample: Sample, lasted_s: float) -> dict[str, Any]:
    return {
        "state": sample.state,
        "lasted_s": round(lasted_s, 3),
        "cpu_s": sample.cpu_s,
        "io_bytes": sample.io_bytes,
        "collectives": sample.collectives,
        "step": sample.step,
        "phase": sample.phase,
        "phase_age_s": round(sample.phase_age_s, 3),
    }
