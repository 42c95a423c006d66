"""The model of step_cost.py, for the script of `keepstep doctor --gpu`, which prints its result as a prediction.

The host's times come from a narrow model on two CPU ranks. The mirror follows one of eight shards of the default
size on the CUDA stub. A full run takes about a minute on two cores.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))  # the repository root

from benchmarks.support.common import Options, schedule_equally, start, table, write_results
from benchmarks.support.on_stub import run_on_stub
from benchmarks.support.queued_jobs import JOB, QueuedWorkload, queued_figures

# 2 TFLOP in float32 on an H100. The host's time counts alike at any step that is much longer than it.
DDP = QueuedWorkload(
    name="ddp",
    script=JOB.with_name("doctor_job.py"),
    device_s=0.04,
    turn_steps=25,
    warm_up_turns=2,
    timed_turns=8,
)
SHARD_STEPS = 64  # one of them tries the mirror's replay
QUICK_SHARD_STEPS = 8


def main(options: Options) -> None:
    schedule_equally()
    os.environ["OMP_NUM_THREADS"] = "1"
    figures: dict[str, float] = {}
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        ddp = replace(DDP, warm_up_turns=1, timed_turns=2) if options.quick else DDP
        queued = queued_figures(folder, ddp) | queued_figures(folder, replace(ddp, name="fsdp"))
        for figure, job, mode in (
            ("ddp", "ddp", ""),
            ("aware_ddp", "ddp", "aware_"),
            ("sharded", "fsdp", ""),
        ):
            figures[f"{figure}_host_ms"] = 1000 * queued[f"{job}_{mode}added"] * queued[f"{job}_step_s"]
        steps = QUICK_SHARD_STEPS if options.quick else SHARD_STEPS
        run_on_stub("benchmarks.workloads.doctor_shard", str(steps), str(folder / "shard.json"))
        figures |= json.loads((folder / "shard.json").read_text())
    print(table(("figure", "value"), list(figures.items())))
    write_results(options, figures)


if __name__ == "__main__":
    start(main, __doc__)
