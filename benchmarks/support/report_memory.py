"""Peak memory of `keepstep report --html` for 512 ranks and 100,000 steps. Part of scaling.py.

The reports would take 6 GB, so the ranks' files are hard links to a few. The command cannot tell, and parses every line
of every rank. To run only this: `python -m benchmarks.support.report_memory [RANKS STEPS]`.
"""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from random import Random

from benchmarks.support.common import table
from keepstep.core.types import BACKWARD_LOSS_KEY
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import Ledger

RANKS = 512
STEPS = 100_000
DISTINCT_FILES = 2
STEPS_PER_GENERATION = 10_000


def write_reports(path: Path, steps: int, *, worker: int, start_s: float, ends_with_nan: bool) -> None:
    """Write what a rank in transparent mode would. Each recovery repeats a step."""
    rng = Random(worker)
    with path.open("w") as file:
        for step in range(steps):
            loss = math.nan if ends_with_nan and step == steps - 1 else rng.random()
            for generation in sorted({step // STEPS_PER_GENERATION, (step + 1) // STEPS_PER_GENERATION}):
                line = {"step": step, "generation": generation, BACKWARD_LOSS_KEY: loss, "worker": worker}
                file.write(json.dumps(line | {"time_s": start_s + step + rng.random() / 10}) + "\n")


def write_run(run: RunDirectory, ranks: int, steps: int) -> None:
    """Write a finished run in which only rank 1, which no sample of a large job has, reports a NaN."""
    run.make()
    with Ledger(run.ledger) as ledger:
        ledger.append("job", {"job": "long", "world_size": ranks})
        ledger.append("end", {"exit_code": 0, "reason": "done", "steps": steps})
    start_s = time.time()
    paths = [run.path / "reports" / f"rank-{rank}.jsonl" for rank in range(ranks)]
    for rank, path in enumerate(paths):
        if rank < 2 + DISTINCT_FILES:
            write_reports(path, steps, worker=rank, start_s=start_s, ends_with_nan=rank == 1)
        else:
            path.hardlink_to(paths[2 + rank % DISTINCT_FILES])


def report_memory(ranks: int = RANKS, steps: int = STEPS) -> dict[str, float]:
    """Return the command's peak resident memory and its CPU time. Raises RuntimeError if its report is wrong."""
    with tempfile.TemporaryDirectory(prefix="keepstep-scaling-") as folder:
        write_run(RunDirectory(Path(folder)), ranks, steps)
        command = [sys.executable, "-m", "keepstep", "report", folder, "--html"]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
            _, status, usage = os.wait4(process.pid, 0)
        if status or "1 step had a non-finite loss" not in Path(folder, "report.html").read_text():
            raise RuntimeError("keepstep report has failed, or has not read every rank")
    return {
        "report_peak_mb": usage.ru_maxrss * 1024 / 1e6,
        "report_steps_cpu_s": usage.ru_utime + usage.ru_stime,
    }


if __name__ == "__main__":
    print(table(("figure", "value"), list(report_memory(*map(int, sys.argv[1:3])).items())))
