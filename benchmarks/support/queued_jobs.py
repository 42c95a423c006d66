"""Run `workloads/queued_job.py` under torchrun and in both modes, and put its launches on the queue. Part of step_cost.py.

The jobs take turns, so that a change in the machine's speed affects all of them.
"""

from __future__ import annotations

import contextlib
import json
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.support.commit_cpu import LAUNCHER
from benchmarks.support.kernel_queue import HostStep, job_step_s, slowdown
from benchmarks.support.stepped_job import SCRIPT, TORCHRUN, SteppedJob, stepped_job

JOB = SCRIPT.with_name("queued_job.py")
MODES = ("transparent", "aware")
PLANTED_SHARE = 0.01
DEVICE_PER_HOST = 4.0  # for a figure in which the speed of the machine cancels
# CPython collects fully after this many collections of the middle generation, if their survivors amount to this
# share of the oldest one.
MIDDLE_COLLECTIONS = 11
PROMOTED_SHARE = 0.25

Turn = Sequence[Mapping[str, Any]]  # the report of each rank


@dataclass(frozen=True, slots=True, kw_only=True)
class QueuedWorkload:
    """A workload of the job, and how long to run it.

    Attributes:
        device_s: The duration of a step's kernels.
        turn_steps: The timed steps of a turn.
        has_control: Whether a second torchrun job runs too, and stalls for `PLANTED_SHARE` in every other turn.
    """

    name: str
    device_s: float
    turn_steps: int
    warm_up_turns: int
    timed_turns: int
    has_control: bool = False


class StatusTotals(NamedTuple):
    """The steps that `keepstep status` has measured, and Keepstep's time in them, apart from the mirror's."""

    steps: int
    added_s: float


def queued_figures(folder: Path, workload: QueuedWorkload) -> dict[str, float]:
    """Return the workload's figures. Raises SystemExit if a job was unprotected, or has trained differently."""
    print(f"timing {workload.timed_turns} turns of {workload.name}", flush=True)
    with contextlib.ExitStack() as stack:

        def launch(name: str, mode: str, stall_s: float = 0.0) -> SteppedJob:
            launcher = TORCHRUN if mode == "torchrun" else LAUNCHER
            arguments = [workload.name, mode, str(workload.turn_steps), str(stall_s)]
            return stack.enter_context(
                stepped_job(folder / f"{workload.name}-{name}", launcher, arguments, JOB)
            )

        jobs = {mode: launch(mode, mode) for mode in ("torchrun", *MODES)}
        if workload.has_control:
            jobs["control"] = launch("control", "torchrun", PLANTED_SHARE * workload.device_s)
        _take_turns(jobs, workload.warm_up_turns)
        before = {mode: _status_totals(jobs[mode]) for mode in MODES}
        turns = _take_turns(jobs, workload.timed_turns)
        after = {mode: _status_totals(jobs[mode]) for mode in MODES}

    baseline = turns["torchrun"]
    baseline_s = steps_s(baseline, workload.device_s)
    host_s = statistics.median(rank.times_s[-1] for ranks in _steps(baseline) for rank in ranks)
    scaled_s = DEVICE_PER_HOST * host_s
    figures = {
        "step_s": statistics.fmean(baseline_s),
        "host_ms": 1000 * host_s,
        "scaled_added": slowdown(steps_s(turns["transparent"], scaled_s), steps_s(baseline, scaled_s)).added,
        "torchrun_slowest_ms": 1000 * slowdown(baseline_s, baseline_s).slowest_s,
        "torchrun_full_collections": 1000 * full_collections_per_step(baseline),
        "detectable_full_collections": 1000 / (MIDDLE_COLLECTIONS * _rank_steps(baseline)),
    }
    for mode, prefix in zip(MODES, ("", "aware_"), strict=True):
        slowed = slowdown(steps_s(turns[mode], workload.device_s), baseline_s)
        status_s = (after[mode].added_s - before[mode].added_s) / (after[mode].steps - before[mode].steps)
        figures[f"{prefix}modelled_added"] = slowed.added
        figures[f"{prefix}slowest_ms"] = 1000 * slowed.slowest_s
        figures[f"{prefix}status_added"] = status_s / figures["step_s"]
        figures[f"{prefix}full_collections"] = 1000 * full_collections_per_step(turns[mode])
    figures = {f"{workload.name}_{name}": value for name, value in figures.items()}
    if workload.has_control:
        figures |= control_figures(turns["control"], baseline, workload.device_s)
    return figures


def steps_s(turns: Sequence[Turn], device_s: float) -> list[float]:
    """Return the duration of each step on the queue."""
    return [job_step_s(ranks, device_s) for ranks in _steps(turns)]


def control_figures(control: Sequence[Turn], baseline: Sequence[Turn], device_s: float) -> dict[str, float]:
    """Compare the second torchrun job with the first, in the turns with and without the planted stall."""

    def added(*, is_stalled: bool) -> float:
        own, other = (
            steps_s([turn for turn in turns if turn[0]["step"] % 2 == is_stalled], device_s)
            for turns in (control, baseline)
        )
        return slowdown(own, other).added

    return {"torchrun_noise": added(is_stalled=False), "planted_stall_added": added(is_stalled=True)}


def full_collections_per_step(turns: Sequence[Turn]) -> float:
    """Return how often a rank collects fully in the long run. A short run has too few such collections to count."""
    reports = [report for turn in turns for report in turn]
    by_count: float = sum(report["middle_collections"] for report in reports) / MIDDLE_COLLECTIONS
    by_size: float = sum(report["promoted"] / report["old_objects"] for report in reports) / PROMOTED_SHARE
    return min(by_count, by_size) / _rank_steps(turns)


def _rank_steps(turns: Sequence[Turn]) -> int:
    """Return the sum of all ranks' steps. A turn's first step is not in its report."""
    return sum(len(report["steps"]) + 1 for turn in turns for report in turn)


def _take_turns(jobs: Mapping[str, SteppedJob], count: int) -> dict[str, list[Turn]]:
    turns: dict[str, list[Turn]] = {name: [] for name in jobs}
    order = list(jobs)
    for _ in range(count):
        for name in order:
            jobs[name].advance()
            turns[name].append([report for _, report in sorted(jobs[name].reports.items())])
        order.append(order.pop(0))
        losses = {name: [report["loss"] for report in own[-1]] for name, own in turns.items()}
        if any(own != losses["torchrun"] for own in losses.values()):
            raise SystemExit(f"the jobs have different losses: {losses}")
    return turns


def _steps(turns: Sequence[Turn]) -> list[list[HostStep]]:
    return [
        [HostStep(*json.loads(text)) for text in texts]
        for turn in turns
        for texts in zip(*(report["steps"] for report in turn), strict=True)
    ]


def _status_totals(job: SteppedJob) -> StatusTotals:
    """Read the job's overhead as a time. The status's own ratio has the other jobs' turns in its divisor."""
    status = job.status()
    # A rank that cannot be protected skips most captures, and would look fast.
    if not status["protection"]["on"]:
        raise SystemExit(f"{job.folder.name} was not protected: {status['protection']}")
    overhead = status["overhead"]
    share = sum(share for cause, share in overhead["by_cause"].items() if cause != "mirror")
    return StatusTotals(overhead["steps"], share * overhead["step_s"] * overhead["steps"])
