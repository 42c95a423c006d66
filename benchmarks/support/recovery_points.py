"""Time the recoveries of a compiled FSDP2 job on the CUDA stub, from a kill at each point of a step.

The script spends 20 s on its setup after `init_process_group`, so no spare can do that ahead of time. Its first start
lasts from the launch to the end of the first step. A recovery lasts from the kill to the end of the step after the
interrupted one, because the ranks need not compute the interrupted one again. The stub cannot run Triton's kernels,
so the blocks are compiled with `aot_eager`. There are no drills.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from unittest import mock

from benchmarks.support.on_stub import run_on_stub
from benchmarks.support.sharded_recovery import SCRIPT, SETTLE_TIMEOUT_S
from benchmarks.support.stepped_job import KEEPSTEP, SteppedJob, stepped_job
from keepstep.core.faults import marker_name

SETUP_S = 20
FIRST_KILL_STEP = 7
STEPS_PER_KILL = 5
# At these points, the script waits for its kill while rank 0 runs on until it needs rank 1.
SCRIPT_POINTS = ("forward", "backward", "capture")
# These are within `optimizer.step()`, so Keepstep injects them. `{done}` counts the steps before the interrupted one.
INJECTED_POINTS = {
    "barrier": ("rank=0,step={done},at=gate,kind=miss", "rank=1,step={done},at=after_gate"),
    "update": ("rank=1,step={done},at=update",),
    "between": ("rank=1,step={step},at=between",),
}
POINTS = (*SCRIPT_POINTS, *INJECTED_POINTS)


def recovery_points(folder: Path, *, quick: bool) -> dict[str, float]:
    """Return the first start, the slowest recovery and their ratio. A quick run has only the point "capture"."""
    result = folder / "points.json"
    run_on_stub(__name__, str(result), *(["capture"] if quick else POINTS))
    return dict(json.loads(result.read_text()))


def _measure(folder: Path, points: Sequence[str]) -> dict[str, float]:
    steps = {point: FIRST_KILL_STEP + STEPS_PER_KILL * index for index, point in enumerate(points)}
    arguments = f"--width 64 --layers 6 --backend aot_eager --device cuda --setup {SETUP_S}".split()
    faults: list[str] = []
    markers = {}  # the file into which each injected kill writes its time
    for point, step in steps.items():
        if point in SCRIPT_POINTS:
            arguments += ["--pause", f"{step}:{point}"]
        else:
            faults += [fault.format(step=step, done=step - 1) for fault in INJECTED_POINTS[point]]
            markers[point] = folder / "run" / marker_name(len(faults) - 1)
    launcher = (*KEEPSTEP, "--drill-interval", "0", "--max-restarts", str(len(points)))
    recoveries_s = []
    with (
        mock.patch.dict(os.environ, KEEPSTEP_FAULTS=json.dumps(faults)),
        stepped_job(folder, launcher, arguments, SCRIPT) as job,
    ):
        start_s = job.advance()
        print(f"first start: {start_s:.1f} s", flush=True)
        for point, step in steps.items():
            job.advance_to(step - 1)
            await_spare(job)
            job.advance_to(step + 1)
            killed_s = (
                float(markers[point].read_text().split()[0]) if point in markers else job.killed_s[step]
            )
            recoveries_s.append(time.time() - killed_s)
            incident = job.status()["incident"]
            if incident["steps_lost"] or incident["resolution"] == "rollback":
                raise SystemExit(f"the kill at the point {point} has cost committed steps: {incident}")
            restarted = incident.get("restarted_in_place", [])
            print(f"{point}: {recoveries_s[-1]:.1f} s, restarted in place: {restarted}", flush=True)
    return {
        "first_start_s": start_s,
        "slowest_recovery_s": max(recoveries_s),
        "recovery_over_start": max(recoveries_s) / start_s,
    }


def await_spare(job: SteppedJob) -> None:
    """Wait until the spare and the prestarted processes have finished their imports.

    The health policy may have given the spare to a migration, which needs further steps to end.
    """
    deadline_s = time.monotonic() + SETTLE_TIMEOUT_S
    while time.monotonic() < deadline_s:
        is_quiet = job.is_quiet()
        status = job.status()
        if status["moves"]:
            job.advance()
        elif is_quiet and any(worker["state"] == "warm" for worker in status["workers"]):
            return
    raise SystemExit(f"no spare was ready within {SETTLE_TIMEOUT_S:.0f} s")


if __name__ == "__main__":
    result_path = Path(sys.argv[1])
    result_path.write_text(json.dumps(_measure(result_path.with_suffix(""), sys.argv[2:])))
