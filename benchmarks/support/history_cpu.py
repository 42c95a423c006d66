"""A step's CPU time with a history of 100,000 dicts, relative to none. Part of transparent.py.

The model is tiny, so nearly all of a step is Keepstep's own work. The two jobs take turns. The figure is a ratio of
means, and includes the steps that seal entries. To run only this: `python -m benchmarks.support.history_cpu [ENTRIES]`.
"""

from __future__ import annotations

import os
import statistics
import sys
import tempfile
from pathlib import Path

from benchmarks.support.commit_cpu import LAUNCHER
from benchmarks.support.common import schedule_equally, table
from benchmarks.support.stepped_job import SCRIPT, stepped_job
from keepstep.tools.local_job import stoppable

ENTRIES = 100_000
SETTLED_TURN = 3
TIMED_TURNS = 16


def history_cpu(folder: Path, entries: int = ENTRIES) -> dict[str, float]:
    """Return the ratio, and the CPU time of a step with the history."""
    print(f"timing steps with a history of {entries:,} dicts", flush=True)
    script = SCRIPT.with_name("history_job.py")
    with (
        stepped_job(folder / "no-history", LAUNCHER, ["0"], script) as plain,
        stepped_job(folder / "history", LAUNCHER, [str(entries)], script) as logging,
    ):
        plain_s: list[float] = []
        logging_s: list[float] = []
        plain.advance_to(SETTLED_TURN)
        logging.advance_to(SETTLED_TURN)
        for _ in range(TIMED_TURNS):
            for job, times_s in ((plain, plain_s), (logging, logging_s)):
                job.advance()
                times_s.extend(report["step_s"] for report in job.reports.values())
        # A rank that cannot be protected skips most captures, and would look fast.
        if not (protection := logging.status()["protection"])["on"]:
            raise SystemExit(f"the job with a history was not protected: {protection}")
    step_s = statistics.mean(logging_s)
    return {"history_step_ratio": step_s / statistics.mean(plain_s), "history_step_ms": 1000 * step_s}


if __name__ == "__main__":
    schedule_equally()
    os.environ["OMP_NUM_THREADS"] = "1"
    with stoppable(), tempfile.TemporaryDirectory() as name:
        print(table(("figure", "value"), list(history_cpu(Path(name), *map(int, sys.argv[1:2])).items())))
