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
HIGH_SLOWDOWN = 0.25
HIGH_GROWTH_BYTES = 256 << 20
HIGH_COLLECTIVE_RATIO = 3.0
ONE_QUEUE_JOBS = ("fsdp-one-queue", "hsdp-one-queue")
REPORT = "report this as a bug, and attach the archive"
_NOT_PINNED = "a mirror's memory could not be pinned"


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
    """The timed steps of a job.

    Attributes:
        step_s: The mean step time of the slowest rank, without the pauses for drills.
        peak_bytes: PyTorch's peak allocation on the fullest GPU.
        driver_bytes: The used memory of the fullest GPU as the driver sees it, with NCCL's buffers and all contexts.
        free_bytes: The free memory of that GPU.
        is_timed: Whether the ranks had their own GPUs. Otherwise `step_s` and `driver_bytes` include other processes.
        weights: A checksum of each rank's weights after these steps.
        shards: The number of ranks over which the model is sharded.
        has_one_queue: Whether all ranks had CUDA_DEVICE_MAX_CONNECTIONS=1.
        gradient_bytes: The most gradients that a rank has.
        mirrored_bytes: The most that a rank sent to a mirror per step.
        network_bytes_per_s: The lowest rate at which a rank did so over TCP, if any did.
        pinned_bytes: The most memory of mirrors that a rank has pinned.
        pin_error: Why a rank could not pin it.
        mirror_tcp_reason: Why a rank used TCP for a mirror on its own node.
    """

    step_s: float
    peak_bytes: int
    driver_bytes: int
    weights: Sequence[float]
    shards: int
    has_one_queue: bool
    free_bytes: int = 0
    is_timed: bool = True
    gradient_bytes: int = 0
    mirrored_bytes: float = 0.0
    network_bytes_per_s: float | None = None
    pinned_bytes: int = 0
    pin_error: str = ""
    mirror_tcp_reason: str = ""

    @classmethod
    def of_ranks(cls, rows: Sequence[Mapping[str, Any]], *, is_timed: bool = True) -> RunResult:
        """Combine what the workload has written on each rank."""
        steps = rows[0]["steps"]
        counters = [row["counters"] for row in rows]
        rates = [rank["mirrored_bytes"] / rank["network_s"] for rank in counters if rank["network_s"]]
        return cls(
            # All ranks wait for the one that a drill pauses.
            step_s=max(row["step_s"] for row in rows) - sum(rank["drill_s"] for rank in counters) / steps,
            peak_bytes=max(row["peak_bytes"] for row in rows),
            driver_bytes=max(row["driver_bytes"] for row in rows),
            free_bytes=min(row["free_bytes"] for row in rows),
            is_timed=is_timed,
            weights=[row["weights"] for row in rows],
            shards=rows[0]["shards"],
            has_one_queue=all(row["variables"].get("CUDA_DEVICE_MAX_CONNECTIONS") == "1" for row in rows),
            gradient_bytes=max(row["gradient_bytes"] for row in rows),
            mirrored_bytes=max(rank["mirrored_bytes"] for rank in counters) / steps,
            network_bytes_per_s=min(rates, default=None),
            pinned_bytes=max(rank["pinned_bytes"] for rank in counters),
            pin_error=max(rank["pin_error"] for rank in counters),
            mirror_tcp_reason=max(rank["mirror_tcp_reason"] for rank in counters),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class KillTrial:
    """A job in transparent mode before and after the kill of `rank`, and the same steps under torchrun."""

    name: str
    rank: int
    incidents: Sequence[Mapping[str, Any]]
    before: RunResult
    after: RunResult
    plain_before: RunResult
    plain_after: RunResult

    @property
    def is_recovered(self) -> bool:
        """Whether the ledger has exactly one recovery, which lost no step."""
        return [(row["resolution"], row["steps_lost"]) for row in self.incidents] == [("rebuilt", 0)]

    @property
    def figure_prefix(self) -> str:
        return self.name.replace("-", "_")

    def ranks_in(self, key: str) -> set[int]:
        """Return the ranks that the incidents list under `key`."""
        return {int(rank) for incident in self.incidents for rank in incident.get(key, ())}


def recovery(trial: RecoveryTrial) -> Check:
    """Check that only the intended rank was replaced, without losing a step."""
    resolutions = [incident["resolution"] for incident in trial.incidents]
    lost = sum(incident["steps_lost"] for incident in trial.incidents)
    expected = "moved" if trial.name == "migration" else "rebuilt"
    if lost or trial.replaced != {trial.rank} or expected not in resolutions:
        reasons = "; ".join(incident["reason"] for incident in trial.incidents)
        found = f"ranks {sorted(trial.replaced)} were replaced and {lost} committed steps lost: {reasons}"
        return Check(trial.name, "failed", found, "run `keepstep incidents` on the job's run directory")
    seconds = sum(incident["total_s"] for incident in trial.incidents)
    found = f"rank {trial.rank} was replaced in {seconds:.1f} s; no committed step was lost"
    return Check(trial.name, "ok", found, figures={f"{trial.name}_s": seconds})


def abort(trials: Sequence[RecoveryTrial]) -> Check:
    """Check the NCCL abort. Survivors block in an all-reduce, and live on only if the abort releases them."""
    for trial in trials:
        if trial.name != "migration" and (others := trial.replaced - {trial.rank}):
            found = f"ranks {sorted(others)} did not survive the {trial.name} of rank {trial.rank}"
            return Check("nccl abort", "failed", found, REPORT)
    return Check("nccl abort", "ok", "returned on all surviving ranks, with a dead and with a frozen peer")


def summation_order(reports: RunReports, trials: Sequence[RecoveryTrial], *, has_spare: bool = True) -> Check:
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
    if not has_spare:
        return Check(name, "warning", "unchanged after recoveries, but no rank moved to another GPU")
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


def transfer_rate(trials: Sequence[RecoveryTrial], reports: RunReports, *, is_timed: bool = True) -> Check:
    """Report the rate of full state transfers. Migrations pre-copy most state and are left out."""
    incidents = [incident for one in trials if one.name != "migration" for incident in one.incidents]
    total = sum(incident["transfer_bytes"] for incident in incidents)
    seconds = sum(incident["phases_s"]["transfer"] for incident in incidents)
    if not total or not seconds:
        return Check("state transfer", "failed", "no state was transferred")
    fell_back = any(line.values["fell_back"] for lines in reports.lines.values() for line in lines)
    found = f"{size(total / seconds)}/s ({size(total)} in {seconds:.2f} s, including connection setup)"
    figures = {"transfer_bytes_per_s": total / seconds}
    if not is_timed:
        found = f"{size(total)} reached the replacements"
        figures = {}
    return Check(
        "state transfer",
        "warning" if fell_back else "ok",
        found + ("; NCCL failed, so TCP was used" if fell_back else ""),
        "the replacement's log names the NCCL error",
        figures=figures,
    )


def overhead(protected: RunResult, plain: RunResult, prefix: str = "") -> Check:
    """Compare the step times with and without protection. `prefix` starts the names of the check and its figures."""
    share = protected.step_s / plain.step_s - 1
    found = (
        f"{share:+.1%} ({1000 * protected.step_s:.1f} ms per step, {1000 * plain.step_s:.1f} ms unprotected)"
    )
    figures = {
        "step_s": protected.step_s,
        "step_overhead": share,
        "gradient_bytes": protected.gradient_bytes,
        "mirrored_bytes": protected.mirrored_bytes,
    }
    if protected.mirrored_bytes:
        found += f"; each step sends {size(round(protected.mirrored_bytes))} to a mirror"
    if protected.network_bytes_per_s:
        found += f", over TCP at {size(round(protected.network_bytes_per_s))}/s"
        figures["mirror_bytes_per_s"] = protected.network_bytes_per_s
    return Check(
        f"{prefix}step overhead".replace("_", " "),
        "warning" if share > HIGH_OVERHEAD else "ok",
        found,
        "short steps overstate it: raise --state-mb",
        figures={
            **{prefix + name: value for name, value in figures.items()},
            # Both modes compare DDP with the same run.
            f"{prefix.removeprefix('transparent_')}unprotected_step_s": plain.step_s,
        },
    )


def costs(protected: RunResult, plain: RunResult, prefix: str = "") -> Iterator[Check]:
    """Report a job's step time and memory against torchrun's. The job without a `prefix` is the model-aware one."""
    tensor_bytes = max(0, protected.peak_bytes - plain.peak_bytes)
    found = f"{size(tensor_bytes)} in tensors at the peak"
    figures = {f"{prefix}extra_device_bytes": tensor_bytes}
    if protected.is_timed:
        yield overhead(protected, plain, prefix)
        driver_bytes = max(0, protected.driver_bytes - plain.driver_bytes)
        found = f"{size(driver_bytes)} per GPU as the driver sees it, on top of {size(plain.driver_bytes)}; {found}"
        figures[f"{prefix}extra_driver_bytes"] = driver_bytes
    if protected.pin_error:
        found += f"; {_NOT_PINNED}: {protected.pin_error}"
    elif protected.mirrored_bytes:
        found += f"; {size(protected.pinned_bytes)} of a mirror's host memory is pinned"
    yield Check(
        f"{prefix}extra memory".replace("_", " "),
        "failed" if protected.pin_error else "ok",
        found,
        REPORT,
        figures=figures,
    )


def kill_checks(trial: KillTrial) -> Iterator[Check]:
    """Check the recovery, and if there was one, what a step costs after it."""
    yield _transparent_recovery(trial)
    if trial.is_recovered and trial.after.is_timed:
        yield _after_recovery(trial)


def _transparent_recovery(trial: KillTrial) -> Check:
    name = f"{trial.name} kill"
    if not trial.is_recovered:
        found = "; ".join(f"{row['reason']} ({row['resolution']})" for row in trial.incidents)
        return Check(name, "failed", found or "no incident was recorded", REPORT)
    seconds = trial.incidents[0]["total_s"]
    figures = {f"{trial.figure_prefix}_kill_s": seconds}
    found = f"rank {trial.rank} was replaced in {seconds:.1f} s"
    if trial.before.weights != trial.plain_before.weights:
        found += ", but that is not known to be exact: the weights differed from torchrun's before the kill"
        if len(trial.before.weights) < RANKS_FOR_ORDER:
            return Check(name, "failed", found, REPORT, figures)
        return Check(
            name, "warning", found, "NCCL may sum in another order: repeat with NCCL_ALGO=Ring", figures
        )
    if trial.after.weights != trial.plain_after.weights:
        found += ", but the final weights differ from torchrun's"
        return Check(name, "failed", found, f"unless the summation order changed, {REPORT}", figures)
    found += ", and the final weights equal torchrun's"
    if trial.name.startswith("hsdp") and trial.after.shards == 1:
        found += "; each replica had one shard, since more need an even number of at least 4 GPUs"
    return Check(name, "ok", found, figures=figures)


def _after_recovery(trial: KillTrial) -> Check:
    before = trial.before
    after = trial.after
    slowdown = after.step_s / before.step_s - 1
    growth_bytes = after.driver_bytes - before.driver_bytes
    return Check(
        f"{trial.name} after recovery",
        "warning" if slowdown > HIGH_SLOWDOWN or growth_bytes > HIGH_GROWTH_BYTES else "ok",
        f"{1000 * after.step_s:.1f} ms per step ({slowdown:+.1%}); {size(after.driver_bytes)} per GPU, "
        f"and {size(before.driver_bytes)} before",
        f"if nothing else used these machines, {REPORT}",
        figures={
            f"{trial.figure_prefix}_recovered_step_s": after.step_s,
            f"{trial.figure_prefix}_driver_growth_bytes": growth_bytes,
        },
    )


def mirror(trial: KillTrial) -> Check:
    """Check in the ledger that the killed rank's state came from its mirror, and in the ranks' counters how."""
    if not trial.is_recovered or trial.rank not in trial.ranks_in("rebuilt_from_mirrors"):
        return Check("mirror", "failed", f"rank {trial.rank} was not recovered from its mirror", REPORT)
    node = trial.incidents[0]["rebuilt_from_mirrors"][str(trial.rank)]
    found = f"rank {trial.rank} was rebuilt from its mirror on {node}"
    if error := trial.before.pin_error or trial.after.pin_error:
        return Check("mirror", "failed", f"{found}, but {_NOT_PINNED}: {error}", REPORT)
    if reason := trial.before.mirror_tcp_reason or trial.after.mirror_tcp_reason:
        return Check(
            "mirror", "warning", f"{found}, but a mirror used TCP instead of shared memory: {reason}"
        )
    return Check("mirror", "ok", found)


def restart_in_place(trials: Sequence[KillTrial]) -> Check:
    """Check in the ledger that all survivors restarted. Each had launched a direct collective in the failed step."""
    name = "restart in place"
    for trial in trials:
        survivors = set(range(len(trial.after.weights))) - {trial.rank}
        restarted = trial.ranks_in("restarted_in_place") if trial.is_recovered else set()
        if others := sorted(survivors - restarted):
            return Check(name, "failed", f"not confirmed for ranks {others} in {trial.name}", REPORT)
    jobs = ", ".join(trial.name for trial in trials)
    return Check(name, "ok", f"all survivors restarted on their GPUs in {jobs}")


def one_queue(trials: Sequence[KillTrial]) -> Check:
    """Check that both sharded jobs recovered, and that their ranks and replacements had one hardware queue."""
    name = "one hardware queue"
    passed = {
        trial.name
        for trial in trials
        if trial.is_recovered and trial.before.has_one_queue and trial.after.has_one_queue
    }
    if others := sorted(set(ONE_QUEUE_JOBS) - passed):
        return Check(name, "failed", f"not confirmed for {' and '.join(others)}", REPORT)
    return Check(name, "ok", "fsdp and hsdp recovered with CUDA_DEVICE_MAX_CONNECTIONS=1")


def small_collectives(
    rows: Sequence[Mapping[str, Any]],
    plain_rows: Sequence[Mapping[str, Any]],
    incidents: Sequence[Mapping[str, Any]],
) -> Check:
    """Check each rank's sums, and that no rank failed meanwhile. A recovery would hide such a crash.

    Without `plain_rows`, the times are not compared.
    """
    name = "small collectives"
    if incidents:
        return Check(
            name, "failed", f"an incident occurred without a fault: {incidents[0]['reason']}", REPORT
        )
    if wrong := [rank for rank, row in enumerate(rows) if row["wrong"]]:
        return Check(name, "failed", f"ranks {wrong} got wrong sums", REPORT)
    found = f"{rows[0]['count']:,} correct all-reduces"
    if not plain_rows:
        return Check(name, "ok", found)
    each_s = rows[0]["total_s"] / rows[0]["count"]
    plain_s = plain_rows[0]["total_s"] / plain_rows[0]["count"]
    return Check(
        name,
        "warning" if each_s > HIGH_COLLECTIVE_RATIO * plain_s else "ok",
        f"{found} of {1000 * each_s:.3f} ms ({1000 * plain_s:.3f} ms unprotected)",
        "tensor parallelism and ZeRO-3 may be slower: compare your job with KEEPSTEP_DISABLE=1",
        figures={"collective_s": each_s, "unprotected_collective_s": plain_s},
    )
