"""Turn what the GPU test observed into checks. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from keepstep.client.step_reports import RunReports
from keepstep.core.text import size
from keepstep.tools.doctor.host import Check

RANKS_FOR_ORDER = 3  # a sum of two terms is the same in either order
HIGH_OVERHEAD = 0.10


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryTrial:
    """One kill, hang or migration of `rank`, after which training continued.

    Attributes:
        replaced: The ranks that have a new worker afterwards.
        incidents: The incidents that it caused.
        steps: The steps committed between the request and the end of the trial.
    """

    name: str
    rank: int
    replaced: frozenset[int]
    incidents: Sequence[Mapping[str, Any]]
    steps: range


@dataclass(frozen=True, slots=True, kw_only=True)
class RunResult:
    """The time and peak GPU memory of a bare step on rank 0, and a checksum of the final weights."""

    step_s: float
    peak_bytes: int
    weights: float


def recovery(trial: RecoveryTrial) -> Check:
    """Check that only the intended rank was replaced, without losing a step."""
    resolutions = [incident["resolution"] for incident in trial.incidents]
    lost = sum(incident["steps_lost"] for incident in trial.incidents)
    expected = "moved" if trial.name == "migration" else "rebuilt"
    if lost or trial.replaced != {trial.rank} or expected not in resolutions:
        reasons = "; ".join(incident["reason"] for incident in trial.incidents)
        found = f"ranks {sorted(trial.replaced)} were replaced and {lost} committed steps lost: {reasons}"
        return Check(trial.name, "failed", found, "run `keepstep incidents` on the `faults` run directory")
    seconds = sum(incident["total_s"] for incident in trial.incidents)
    found = f"rank {trial.rank} was replaced in {seconds:.1f} s; no committed step was lost"
    return Check(trial.name, "ok", found, figures={f"{trial.name}_s": seconds})


def abort(trials: Sequence[RecoveryTrial]) -> Check:
    """Check the NCCL abort. Survivors block in an all-reduce, and live on only if the abort releases them."""
    for trial in trials:
        if trial.name != "migration" and (others := trial.replaced - {trial.rank}):
            found = f"ranks {sorted(others)} did not survive the {trial.name} of rank {trial.rank}"
            return Check("nccl abort", "failed", found, "repeat with NCCL_DEBUG=INFO and read their logs")
    return Check("nccl abort", "ok", "returned on all surviving ranks, with a dead and with a frozen peer")


def summation_order(reports: RunReports, trials: Sequence[RecoveryTrial]) -> Check:
    """Check the summation order. Every step all-reduces the same inputs, so the result must not change."""
    name = "summation order"
    by_rank = [reports.counted(rank) for rank in reports.ranks()]
    if len(by_rank) < RANKS_FOR_ORDER:
        return Check(name, "warning", f"not tested: needs {RANKS_FOR_ORDER + 1} GPUs")
    for step in range(trials[-1].steps.stop):
        if any(lines[step].values["probe"] != lines[0].values["probe"] for lines in by_rank):
            when = next((f"after the {one.name}" for one in trials if step in one.steps), "without a fault")
            return Check(
                name,
                "failed",
                f"an all-reduce of the same inputs gave different bits {when} (step {step})",
                "expect rounding differences after a recovery here, even if the ledger says bit-exact",
            )
    return Check(name, "ok", f"unchanged on {len(by_rank)} ranks after ranks moved to other GPUs")


def exactness(baseline: RunReports, reports: RunReports, steps: int) -> Check:
    """Compare each rank's loss and weights in the first `steps` steps."""
    pairs = {rank: (baseline.counted(rank), reports.counted(rank)) for rank in reports.ranks()}
    for step in range(steps):
        for rank, (expected, found) in pairs.items():
            for value in ("weights", "loss"):
                if expected[step].values[value] != found[step].values[value]:
                    return Check(
                        "bit-exact",
                        "failed",
                        f"rank {rank} differs from the baseline in its {value} at step {step}",
                        "unless the summation order changed, report this as a bug and attach the logs",
                    )
    return Check("bit-exact", "ok", f"losses and weights equal the baseline in all {steps} steps")


def transfer_rate(trials: Sequence[RecoveryTrial], *, fell_back: bool) -> Check:
    """Report the rate of full state transfers. Migrations pre-copy most state and are left out."""
    incidents = [incident for one in trials if one.name != "migration" for incident in one.incidents]
    total = sum(incident["transfer_bytes"] for incident in incidents)
    seconds = sum(incident["phases_s"]["transfer"] for incident in incidents)
    if not total or not seconds:
        return Check("state transfer", "failed", "no state was transferred")
    found = f"{size(total / seconds)}/s ({size(total)} in {seconds:.2f} s, including connection setup)"
    return Check(
        "state transfer",
        "warning" if fell_back else "ok",
        found + ("; NCCL failed, so TCP was used" if fell_back else ""),
        "the replacement's log names the NCCL error",
        figures={"transfer_bytes_per_s": total / seconds},
    )


def overhead(protected_s: float, plain_s: float, prefix: str = "") -> Check:
    """Compare the step times with and without protection. `prefix` starts the names of the check and its figures."""
    share = protected_s / plain_s - 1
    return Check(
        f"{prefix}step overhead".replace("_", " "),
        "warning" if share > HIGH_OVERHEAD else "ok",
        f"{share:+.1%} ({1000 * protected_s:.1f} ms per step, {1000 * plain_s:.1f} ms unprotected)",
        "short steps overstate it: raise --state-mb. With NVSwitch, compare with NCCL_NVLS_ENABLE=1",
        figures={
            f"{prefix}step_s": protected_s,
            "unprotected_step_s": plain_s,
            f"{prefix}step_overhead": share,
        },
    )


def costs(protected: RunResult, plain: RunResult, *, transparent: bool) -> Iterator[Check]:
    """Report one mode's time and GPU memory per step."""
    prefix, extra_bytes = "transparent_" * transparent, max(0, protected.peak_bytes - plain.peak_bytes)
    yield overhead(protected.step_s, plain.step_s, prefix)
    yield Check(
        f"{prefix}extra memory".replace("_", " "),
        "ok",
        f"{size(extra_bytes)} per GPU at the peak, on top of {size(plain.peak_bytes)}",
        figures={f"{prefix}extra_device_bytes": extra_bytes},
    )


def transparent_recovery(
    incidents: Sequence[Mapping[str, Any]], healthy: RunResult, killed: RunResult
) -> Check:
    """Check that a kill cost no step, and that the final weights are those of the run without it."""
    name, outcomes = "transparent kill", [(one["resolution"], one["steps_lost"]) for one in incidents]
    if outcomes != [("rebuilt", 0)]:
        found = "; ".join(one["reason"] for one in incidents) or "no incident was recorded"
        return Check(
            name, "failed", found, "run `keepstep incidents` on the `transparent-kill` run directory"
        )
    if killed.weights != healthy.weights:
        found = "the final weights differ from those of the run without a kill"
        return Check(name, "failed", found, "unless the summation order changed, report this as a bug")
    seconds = incidents[0]["total_s"]
    found = f"rank 1 was replaced in {seconds:.1f} s, and the final weights are identical"
    return Check(name, "ok", found, figures={"transparent_kill_s": seconds})
