"""Host waits, device-to-host copies and transfer memory of the CUDA path, counted on the CUDA stub.

The stub says nothing about speed, so no time is reported. This runs in the CUDA lane's environment (CUDA_VENV,
default build/venv-cuda) and builds it first if necessary, which downloads several gigabytes.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))  # the repository root

from benchmarks.support.common import Options, start, table, write_results
from benchmarks.workloads.transfer_memory import transfer_host_mb
from keepstep.tools.local_job import LaunchedJob

ROOT = Path(__file__).resolve().parents[1]
JOB = Path(__file__).resolve().parent / "workloads" / "cuda_path_job.py"
MODELS = (("DDP, 4 BatchNorm layers", "ddp", 2), ("HSDP 2x2, 4 sharded layers", "hsdp", 4))
COUNTERS = ("host_waits", "host_copies", "synchronizations", "nccl_operations")
STATE_MIB = 2048


def restart_on_stub(_: Options) -> None:
    """Replace this process with the same benchmark in the lane's environment."""
    venv = Path(os.environ.get("CUDA_VENV") or ROOT / "build/venv-cuda").absolute()
    make = ["make", "-sC", str(ROOT), "venv-cuda", f"CUDA_VENV={venv}", f"PYTHON={sys.executable}"]
    if not (venv / ".installed").exists() and subprocess.call(make):
        sys.exit(f"could not build the CUDA test environment in {venv}")
    python = str(venv / "bin/python")
    os.environ["PYTHONPATH"] = str(ROOT)
    for name in ("CUDA_VISIBLE_DEVICES", "PYTHONDONTWRITEBYTECODE"):
        os.environ.pop(name, None)
    os.execv(python, [python, "-m", "tests.cuda.stub", __file__, *sys.argv[1:]])


def count(layout: str, ranks: int, steps: int) -> dict[str, list[float]]:
    """Return each counter per step, as the maximum over all ranks."""
    with (
        tempfile.TemporaryDirectory() as folder,
        LaunchedJob(
            JOB,
            [layout, str(steps)],
            ranks=ranks,
            spares=0,
            run_dir=Path(folder, "run"),
        ) as job,
    ):
        if job.wait_for_exit(timeout_s=600, each_poll=job.reader.poll) or job.incidents():
            sys.exit(f"the {layout} job failed:\n{job.last_output()}")
    by_step = list(zip(*(lines[-steps:] for lines in job.reader.reports.lines.values()), strict=True))
    return {name: [max(line.values[name] for line in step) for step in by_step] for name in COUNTERS}


def main(options: Options) -> None:
    steps = 5 if options.quick else 100  # a full run spans one replica comparison period
    rows = []
    figures: dict[str, float] = {}
    for title, layout, ranks in MODELS:
        print(f"counting {steps} steps of {title}", flush=True)
        counts = count(layout, ranks, steps)
        for label, suffix, reduce in (("median", "per_step", statistics.median), ("max", "max", max)):
            rows.append((f"{title}: {label}", *map(reduce, counts.values())))
            for name, values in counts.items():
                key = f"{name}_{suffix}"
                figures[f"{layout}_{key}"] = reduce(values)
                figures[key] = max(figures.get(key, 0), reduce(values))
    print(table(("per step", *COUNTERS), rows))
    print(f"transferring {STATE_MIB} MiB of state over NCCL and over TCP", flush=True)
    figures["transfer_host_mb"] = transfer_host_mb(STATE_MIB)
    print(f"extra host memory: {figures['transfer_host_mb']} MB")
    write_results(options, figures)


if __name__ == "__main__":
    start(main if "CUDA_STUB_DIR" in os.environ else restart_on_stub, __doc__)
