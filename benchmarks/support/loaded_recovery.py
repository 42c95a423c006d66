"""Time a job's recoveries while clients load its controller's API, and without them.

One job loses rank 1 repeatedly, under each load and under none in turn. Each kill waits for a warm spare and for idle
cores. The clients run on the job's cores at its priority, so their own CPU time counts against Keepstep.
"""

from __future__ import annotations

import contextlib
import json
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks.support import client_loads
from benchmarks.support.stepped_job import KEEPSTEP, SteppedJob, stepped_job

SCRIPT = Path(__file__).resolve().parents[1] / "workloads" / "tiny_job.py"
ROUNDS = 5
STEP_S = 0.1
LEAD_S = 3.0  # from the start of a load until `keepstep status`, which the kill follows
SETTLE_TIMEOUT_S = 300.0
NO_LOAD = "none"


def loaded_recovery(folder: Path, rounds: int = ROUNDS) -> dict[str, float]:
    """Return the median seconds from a kill to the end of the step under each load, and the worst ratio to none.

    Raises:
        SystemExit: If the controller did not answer `keepstep status`.
    """
    recoveries_s: dict[str, list[float]] = {load: [] for load in (NO_LOAD, *client_loads.LOADS)}
    statuses_s: dict[str, list[float]] = {load: [] for load in recoveries_s}
    with stepped_job(folder / "loaded", KEEPSTEP, [str(STEP_S)], SCRIPT) as job:
        for load in [*recoveries_s] * rounds:
            _settle(job)
            with _loaded(job, load):
                time.sleep(LEAD_S)
                statuses_s[load].append(_time_status(job, load))
                recoveries_s[load].append(job.advance(kill_after_s=STEP_S / 2))
            print(f"load {load}: recovered in {recoveries_s[load][-1]:.2f} s", file=sys.stderr)
    medians_s = {load: statistics.median(times_s) for load, times_s in recoveries_s.items()}
    usual_s = medians_s.pop(NO_LOAD)
    return {
        "recovery_without_load_s": usual_s,
        **{f"recovery_under_{load}_s": median_s for load, median_s in medians_s.items()},
        "recovery_under_load_ratio": max(medians_s.values()) / usual_s,
        "status_without_load_s": max(statuses_s.pop(NO_LOAD)),
        "status_under_load_s": max(map(max, statuses_s.values())),
    }


def _settle(job: SteppedJob) -> None:
    """Train until a drill has passed, a spare is warm, and all processes have finished starting."""
    job.advance_to(job.step + 10)
    deadline_s = time.monotonic() + SETTLE_TIMEOUT_S
    while time.monotonic() < deadline_s:
        if not job.is_quiet():
            continue
        status = job.status()
        if status["verification"]["verified"] and any(row["state"] == "warm" for row in status["workers"]):
            return
        job.advance()
    raise SystemExit(
        f"the job did not settle within {SETTLE_TIMEOUT_S:.0f} s: {job.status()['verification']}"
    )


@contextlib.contextmanager
def _loaded(job: SteppedJob, load: str) -> Iterator[None]:
    if load == NO_LOAD:
        yield
        return
    run_dir = job.folder / "run"
    port = json.loads((run_dir / "controller.json").read_text())["url"].rpartition(":")[2]
    with subprocess.Popen([sys.executable, client_loads.__file__, load, port, str(run_dir)]) as clients:
        try:
            yield
            if clients.poll():
                raise SystemExit(f"the clients of the load {load} have failed")
        finally:
            clients.kill()


def _time_status(job: SteppedJob, load: str) -> float:
    began_s = time.monotonic()
    if not (status := job.status())["live"]:
        raise SystemExit(f"`keepstep status` got no answer under the load {load}: {status.get('silence')}")
    return time.monotonic() - began_s
