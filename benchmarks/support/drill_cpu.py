"""A drill's CPU time, relative to the imports of a new worker. Alone: `python -m benchmarks.support.drill_cpu`.

The job is the small GPT with default flags. The drill's own log gives its CPU time, from its start to its result.
"""

from __future__ import annotations

import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.support.stepped_job import KEEPSTEP, SCRIPT, STEP_TIMEOUT_S, stepped_job

PAUSE_S = 2.0  # between steps, because a drill yields to the ranks
IMPORT_REPEATS = 3
# As in a worker, the garbage collector is paused during the imports.
IMPORTS = (
    "import gc, os, time; gc.disable(); import torch, keepstep.transparent.hooks; "
    "print(time.process_time(), flush=True); os._exit(0)"
)
PASSED = re.compile(r"\[drill, ([\d.]+) s of CPU\]: passed")


def drill_cpu(folder: Path) -> dict[str, float]:
    """Return the CPU time of a drill that passes, that of the imports, and their ratio."""
    print("timing a drill", flush=True)
    with stepped_job(folder / "drill", KEEPSTEP, (), SCRIPT.with_name("short_step_job.py")) as job:
        log = job.folder / "run/logs/drill.log"
        deadline_s = time.monotonic() + STEP_TIMEOUT_S
        while not (passed := log.exists() and PASSED.search(log.read_text(errors="replace"))):
            if time.monotonic() > deadline_s:
                raise SystemExit(f"no drill passed within {STEP_TIMEOUT_S:.0f} s")
            job.advance()
            time.sleep(PAUSE_S)
    drill_s = float(passed[1])
    imports_s = statistics.median(imports_cpu_s() for _ in range(IMPORT_REPEATS))
    return {"drill_cpu_s": drill_s, "imports_cpu_s": imports_s, "drill_cpu_ratio": drill_s / imports_s}


def imports_cpu_s() -> float:
    """Return the CPU time that a new interpreter needs to import torch and Keepstep's hooks."""
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    return float(
        subprocess.check_output([sys.executable, "-c", IMPORTS], env=environment, timeout=STEP_TIMEOUT_S)
    )


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        print(drill_cpu(Path(name)))
