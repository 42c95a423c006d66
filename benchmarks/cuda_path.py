"""What a healthy step costs on GPUs in both modes, and the memory of a transfer, counted on the CUDA stub.

The stub says nothing about a GPU's speed. The only times are the host's for a collective, and that to notice a stuck
GPU, which timeouts determine. This runs in the CUDA lane's environment (CUDA_VENV, default build/venv-cuda) and builds
it first if necessary, which downloads several gigabytes.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1]))  # the repository root

from benchmarks.support.common import Options, start, table, write_results
from benchmarks.workloads.transfer_memory import transfer_host_mb
from keepstep.tools.local_job import LaunchedJob

ROOT = Path(__file__).resolve().parents[1]
JOB = Path(__file__).resolve().parent / "workloads" / "cuda_path_job.py"
MODELS = (("DDP, 4 BatchNorm layers", "ddp", 2), ("HSDP 2x2, 4 sharded layers", "hsdp", 4))
COUNTERS = ("host_waits", "host_copies", "synchronizations", "nccl_operations")
STATE_MIB = 2048
UNMODIFIED = JOB.with_name("transparent_step_counts.py")
LAYOUTS = (("DDP", "ddp", 2), ("FSDP2 with mirrors", "fsdp", 2), ("HSDP 2x2", "hsdp", 4))
STUCK_GPU = JOB.with_name("stuck_gpu.py")
COLLECTIVES = JOB.with_name("collective_cost_job.py")
BULK_KINDS = ("all_reduce", "async_all_gather", "reduce_scatter")
SCALAR_KINDS = ("scalar_all_reduce",)
TIMEOUT_S = 900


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


def under_torchrun(script: Path, arguments: list[str], ranks: int, **variables: str) -> dict[str, Any]:
    """Run a script whose last argument is a JSON file, and return what it has written there."""
    torchrun = (
        "-m torch.distributed.run --local-addr 127.0.0.1 --rdzv-backend c10d --rdzv-endpoint 127.0.0.1:0"
    )
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "results.json")
        command = [
            sys.executable,
            *torchrun.split(),
            f"--nproc-per-node={ranks}",
            str(script),
            *arguments,
            str(path),
        ]
        subprocess.run(command, check=True, timeout=TIMEOUT_S, env=os.environ | variables)
        return dict(json.loads(path.read_text()))


def under_keepstep(script: Path, arguments: list[str], ranks: int, **variables: str) -> dict[str, Any]:
    """Like `under_torchrun`, in transparent mode. Exits unless the job was healthy and protected."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "results.json")
        with LaunchedJob(
            script,
            [*arguments, str(path)],
            ranks=ranks,
            spares=0,
            run_dir=Path(folder, "run"),
            environment=variables,
        ) as job:
            failed = job.wait_for_exit(timeout_s=TIMEOUT_S, each_poll=job.reader.poll) or job.incidents()
            if failed or any("protection off" in line for line in job.console_lines()):
                sys.exit(
                    f"{script.name} {' '.join(arguments)} failed or was unprotected:\n{job.last_output()}"
                )
        return dict(json.loads(path.read_text()))


def collective_figures(collectives: int) -> dict[str, float]:
    """Compare the host's cost of a direct collective with torchrun's."""
    print(f"timing {collectives} collectives of each kind under torchrun and in transparent mode", flush=True)
    arguments = [str(collectives)]
    default = under_torchrun(COLLECTIVES, arguments, 2)
    nonblocking = under_torchrun(COLLECTIVES, arguments, 2, TORCH_NCCL_USE_COMM_NONBLOCKING="1")
    protected = under_keepstep(COLLECTIVES, arguments, 2)
    rows = [
        (kind, *(round(1e6 * run[kind]["cpu_s"]) for run in (default, nonblocking, protected)))
        for kind in default
    ]
    print(table(("CPU time in µs", "torchrun", "nonblocking torchrun", "Keepstep"), rows))

    def ratio(baseline: dict[str, Any], kinds: tuple[str, ...]) -> float:
        protected_s: float = sum(protected[kind]["cpu_s"] for kind in kinds)
        baseline_s: float = sum(baseline[kind]["cpu_s"] for kind in kinds)
        return round(protected_s / baseline_s, 2)

    return {
        "collective_cpu_ratio": ratio(nonblocking, BULK_KINDS),
        "collective_default_cpu_ratio": ratio(default, BULK_KINDS),
        "scalar_collective_cpu_ratio": ratio(nonblocking, SCALAR_KINDS),
        "scalar_collective_default_cpu_ratio": ratio(default, SCALAR_KINDS),
        "collective_extra_calls": len(protected["all_reduce"]["calls"]) - len(default["all_reduce"]["calls"]),
    }


def transparent_figures(layers: int) -> dict[str, float]:
    """Compare transparent mode with torchrun."""
    figures: dict[str, float] = {}
    for title, layout, ranks in LAYOUTS:
        print(f"counting steps of {title} under torchrun and in transparent mode", flush=True)
        arguments = [layout, str(layers)]
        plain = under_torchrun(UNMODIFIED, arguments, ranks)
        redundancy = "mirror" if layout == "fsdp" else "off"
        protected = under_keepstep(UNMODIFIED, arguments, ranks, KEEPSTEP_REDUNDANCY=redundancy)
        own = {
            "gradient_bytes": plain["gradient_bytes"],
            "extra_device_bytes": protected["peak_bytes"] - plain["peak_bytes"],
            "leaked_bytes_per_step": protected["growth_bytes"] - plain["growth_bytes"],
            "blocking_collectives": protected["blocking"] - plain["blocking"],
            "kernel_ratio": round(protected["kernels"] / plain["kernels"], 3),
            "extra_calls": protected["calls"] - plain["calls"],
            "pinned_bytes": protected["pinned_bytes"],
        }
        print(table(("per step", title), list(own.items())))
        figures |= {f"{layout}_{name}": value for name, value in own.items()}
    for name in ("leaked_bytes_per_step", "blocking_collectives"):
        figures[name] = max(figures[f"{layout}_{name}"] for _, layout, _ in LAYOUTS)
    return figures | {"kernel_ratio": figures["fsdp_kernel_ratio"]}


def stuck_gpu_detect_s() -> float:
    """Return the time from the launch of a kernel that never ends to the incident that names its rank."""
    with tempfile.TemporaryDirectory() as folder:
        with LaunchedJob(STUCK_GPU, [], ranks=2, spares=1, run_dir=Path(folder, "run")) as job:
            status = job.wait_for_exit(timeout_s=TIMEOUT_S, each_poll=job.reader.poll)
            incidents = job.incidents()
            if status or [(incident["rank"], incident["steps_lost"]) for incident in incidents] != [(1, 0)]:
                sys.exit(f"the stuck GPU was not replaced:\n{job.last_output()}")
        launched_s = float(Path(folder, "run/logs/worker-1.stdout").read_text())
        return round(float(incidents[0]["time_s"]) - launched_s, 1)


def main(options: Options) -> None:
    steps = 5 if options.quick else 100  # a full run spans one replica comparison period
    rows = []
    figures = collective_figures(200 if options.quick else 3000)
    figures |= transparent_figures(layers=4 if options.quick else 32)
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
    print("stopping a GPU of an FSDP2 job with steps of 3 s", flush=True)
    figures["stuck_gpu_detect_s"] = stuck_gpu_detect_s()
    print(f"noticed after {figures['stuck_gpu_detect_s']} s")
    write_results(options, figures)


if __name__ == "__main__":
    start(main if "CUDA_STUB_DIR" in os.environ else restart_on_stub, __doc__)
