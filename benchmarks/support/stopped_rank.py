"""Time the recovery of a DDP job from a stopped rank, and from a killed one.

The script spends 20 s on its setup after `init_process_group`, so no idle spare has done that. Rank 1 gets each signal
between two steps. The stop comes first, so that its wait has no earlier recovery to learn from. There are no drills.
"""

from __future__ import annotations

import os
import signal
from pathlib import Path

from benchmarks.support.recovery_points import SETUP_S, await_spare
from benchmarks.support.sharded_recovery import FIRST_STEPS, SCRIPT
from benchmarks.support.stepped_job import KEEPSTEP, stepped_job

QUICK_SETUP_S = 5
SIGNALS = {"ddp_stop_s": signal.SIGSTOP, "ddp_kill_s": signal.SIGKILL}


def stopped_rank(folder: Path, *, quick: bool) -> dict[str, float]:
    """Return the seconds from each signal to the end of the next step, and their ratio.

    Raises:
        SystemExit: If a recovery has cost committed steps.
    """
    arguments = f"--ddp --width 64 --layers 6 --setup {QUICK_SETUP_S if quick else SETUP_S}".split()
    figures = {}
    with stepped_job(folder / "stopped", (*KEEPSTEP, "--drill-interval", "0"), arguments, SCRIPT) as job:
        for figure, number in SIGNALS.items():
            job.advance_to(job.step + FIRST_STEPS)
            await_spare(job)
            print(f"sending {number.name} to rank 1 of a DDP job with a long setup", flush=True)
            os.kill(job.reports[1]["pid"], number)
            figures[figure] = job.advance()
            job.advance()
            incident = job.status()["incident"]
            if incident["steps_lost"] or incident["resolution"] != "rebuilt":
                raise SystemExit(f"{number.name} has cost committed steps: {incident}")
    return figures | {"stop_over_kill": figures["ddp_stop_s"] / figures["ddp_kill_s"]}
