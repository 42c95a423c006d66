"""Keepstep's CPU time in `optimizer.step()`, relative to the script's own in the same step. Part of transparent.py.

The model has the objects and tensors of a large one, but hardly any arithmetic. So the script's time is about what
the host needs to launch a step on a GPU. To run only this: `python -m benchmarks.support.commit_cpu [SETUP...]`.
"""

from __future__ import annotations

import os
import statistics
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks.support.common import schedule_equally, table
from benchmarks.support.stepped_job import SCRIPT, stepped_job
from keepstep.tools.local_job import stoppable

SETUPS = ("ddp", "fsdp", "lora")
SETTLED_STEP = 30  # by then, the objects that only changed in the first steps are checked in batches
TIMED_STEPS = 30
LAUNCHER = ("keepstep", "run", "--log-dir", "run", "--spares", "0", "--drill-interval", "0")


def commit_cpu(folder: Path, setups: Sequence[str] = SETUPS) -> dict[str, float]:
    """Return the median ratio over the steps of both ranks, for each of `setups`."""
    figures = {}
    for setup in setups:
        print(f"timing the commit point with {setup}", flush=True)
        ratios: list[float] = []
        with stepped_job(
            folder / f"cpu-{setup}", LAUNCHER, [setup], SCRIPT.with_name("commit_cpu_job.py")
        ) as job:
            job.advance_to(SETTLED_STEP)
            for _ in range(TIMED_STEPS):
                job.advance()
                ratios += [report["commit_s"] / report["script_s"] for report in job.reports.values()]
            # A rank that cannot be protected skips most captures, and would look fast.
            if not (protection := job.status()["protection"])["on"]:
                raise SystemExit(f"the job with {setup} was not protected: {protection}")
        figures[f"commit_cpu_{setup}"] = statistics.median(ratios)
    return figures


if __name__ == "__main__":
    if not set(sys.argv[1:]) <= set(SETUPS):
        raise SystemExit(f"usage: python -m benchmarks.support.commit_cpu [{'|'.join(SETUPS)}]...")
    schedule_equally()
    os.environ["OMP_NUM_THREADS"] = "1"
    with stoppable(), tempfile.TemporaryDirectory() as name:
        print(table(("figure", "value"), list(commit_cpu(Path(name), sys.argv[1:] or SETUPS).items())))
