"""Time the recovery of a compiled FSDP2 job whose survivor must restart, and torchrun's restart of the same job.

Rank 1 of each job is killed halfway through the same step. torchrun has a checkpoint of the step before, so neither
loses one. Both find their kernels in the compiler's cache. Keepstep has one spare and logs no collectives of the
shard group, as on GPUs.
"""

from __future__ import annotations

import os
import time
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

from benchmarks.support.stepped_job import KEEPSTEP, RANKS, TORCHRUN, SteppedJob, stepped_job

SCRIPT = Path(__file__).resolve().parents[1] / "workloads" / "compiled_fsdp_job.py"
SETTLE_TIMEOUT_S = 600.0
FIRST_STEPS = 10


@dataclass(frozen=True, slots=True)
class ShardedSize:
    """The model, and the backend of `torch.compile`. Only a quick run does without `drills`."""

    width: int
    layers: int
    backend: str
    drills: bool


FULL = ShardedSize(width=256, layers=6, backend="inductor", drills=True)
QUICK = ShardedSize(width=64, layers=6, backend="eager", drills=False)


def sharded_recovery(folder: Path, *, quick: bool) -> dict[str, float]:
    """Return the seconds from the kill to the end of the next new step under each launcher, and their ratio.

    Raises:
        SystemExit: If the recovery was of another kind, or the two jobs' losses differ afterwards.
    """
    size = QUICK if quick else FULL
    arguments = ["--width", str(size.width), "--layers", str(size.layers), "--backend", size.backend]
    launcher = KEEPSTEP if size.drills else (*KEEPSTEP, "--drill-interval", "0")
    variables = {
        "OMP_NUM_THREADS": "1",
        "KEEPSTEP_SHARD_LOG_BYTES": "0",
        # Otherwise torchrun's restarted ranks may read their predecessors' gloo addresses from its store.
        "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
    }
    print("killing rank 1 of a compiled FSDP2 job", flush=True)
    with mock.patch.dict(os.environ, variables):
        with stepped_job(folder / "sharded-keepstep", launcher, arguments, SCRIPT) as job:
            _settle(job, size)
            step = job.step + 3
            recovery_s, losses = _kill_after(job, step)
            incident = job.status()["incident"]
        if (incident["resolution"], incident.get("restarted_in_place")) != ("rebuilt", [0]):
            raise SystemExit(f"rank 0 of the sharded job did not restart in place: {incident}")
        arguments += ["--save-step", str(step)]
        with stepped_job(folder / "sharded-torchrun", TORCHRUN, arguments, SCRIPT) as job:
            restart_s, expected = _kill_after(job, step)
    if losses != expected:
        raise SystemExit(
            f"the sharded job's losses are {losses} after its recovery, but {expected} under torchrun"
        )
    return {
        "sharded_recovery_s": recovery_s,
        "sharded_restart_s": restart_s,
        "sharded_recovery_ratio": recovery_s / restart_s,
    }


def _kill_after(job: SteppedJob, step: int) -> tuple[float, list[float]]:
    """Kill rank 1 in the step after `step`. Returns the time until that one ends, and the losses of the next."""
    job.advance_to(step - 3)
    step_s = min(job.advance() for _ in range(3))
    stall_s = job.advance(kill_after_s=step_s / 2)
    job.advance()
    return stall_s, [job.reports[rank]["loss"] for rank in range(RANKS)]


def _settle(job: SteppedJob, size: ShardedSize) -> None:
    """Train until the first drill has passed, and all processes have finished starting."""
    job.advance_to(FIRST_STEPS)
    deadline_s = time.monotonic() + SETTLE_TIMEOUT_S
    while time.monotonic() < deadline_s:
        if not job.is_quiet():
            continue
        status = job.status()
        has_spare = any(worker["state"] == "warm" for worker in status["workers"])
        if has_spare and (status["verification"]["drills_passed"] or not size.drills):
            return
        job.advance()
    raise SystemExit(
        f"the sharded job did not settle within {SETTLE_TIMEOUT_S:.0f} s: {job.status()['verification']}"
    )
