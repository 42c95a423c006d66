"""What Keepstep costs on one GPU, beside torchrun: ResNet-50 with DDP, and a Llama of 1B parameters with FSDP2.

Each workload runs under torchrun, with `--redundancy off`, and with default flags, which give its one rank a mirror.
One job has the GPU at a time, while the next does its imports. The mirrored Llama is then killed, and stopped with a
checkpoint. A quick run times half as many steps, and leaves out the kill and the checkpoint.

Without a GPU, tiny models run on the CUDA stub. That tests the benchmark, but its figures mean nothing.
"""

from __future__ import annotations

import argparse
import contextlib
import math
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1]))  # the repository root

from benchmarks import budgets
from benchmarks.support.common import ROOT, Options, parse_options, table, write_json
from benchmarks.support.gated_job import GatedJob, Report
from benchmarks.support.timeline import compress_timeline
from keepstep.errors import KeepstepError
from keepstep.tools.local_job import JobFailed, stoppable

GIB = 1 << 30
TIME_LIMIT_S = 330.0
STUB_SLOWDOWN = 4.0  # of all time limits, since few cores may have to do the GPU's work
MIN_JOB_S = 10.0
TIMELINE_S = 40.0  # added to a job's time limit
NEAR_STEADY = 1.15
STUB_NOTICE = "This ran on the CUDA stub with tiny models: its figures mean nothing, and cannot be published."


@dataclass(frozen=True, slots=True, kw_only=True)
class CostJob:
    """One job. Its `name` begins those of its figures, and the other numbers count steps, as in `gpu_job.py`."""

    name: str
    workload: str
    warm_up: int
    timed: int
    read_every: int
    recorded: int
    limit_s: float
    redundancy: str | None = None  # None for torchrun
    is_killed_and_saved: bool = False

    @property
    def baseline(self) -> str:
        return f"{self.workload}_torchrun"


# A mirror renews its bases in six steps, so a multiple of six is timed.
_VISION = CostJob(
    name="vision_torchrun", workload="vision", warm_up=30, timed=90, read_every=10, recorded=3, limit_s=90
)
_LLAMA = CostJob(
    name="llama_torchrun", workload="llama", warm_up=4, timed=12, read_every=2, recorded=2, limit_s=90
)
JOBS = (
    _VISION,
    replace(_VISION, name="vision", redundancy="off"),
    replace(_VISION, name="vision_mirrored", redundancy="auto"),
    _LLAMA,
    replace(_LLAMA, name="llama", redundancy="off", warm_up=6),
    replace(_LLAMA, name="mirrored", redundancy="auto", warm_up=10, limit_s=210, is_killed_and_saved=True),
)
MIRRORED = {"vision": "vision_mirrored", "llama": "mirrored"}  # by the job without a mirror


def sized(job: CostJob, *, quick: bool, on_stub: bool) -> CostJob:
    if on_stub:
        job = replace(job, warm_up=4, timed=4, read_every=2, recorded=1, limit_s=STUB_SLOWDOWN * job.limit_s)
    return replace(job, timed=job.timed // 2, is_killed_and_saved=False) if quick else job


def step_figures(job: CostJob, steps: Sequence[Report]) -> dict[str, float]:
    """Return the mean of the timed steps, and how many steps came before the job was near that."""
    ended_s = {step["step"]: step["time_s"] for step in steps}
    step_s = (ended_s[job.warm_up + job.timed] - ended_s[job.warm_up]) / job.timed
    first_s = [later - earlier for earlier, later in pairwise(ended_s[n] for n in range(job.warm_up + 1))]
    slow = [number for number, took_s in enumerate(first_s, 1) if took_s > NEAR_STEADY * step_s]
    return {"step_ms": 1000 * step_s, "settling_steps": max(slow, default=0)}


def with_comparisons(measured: Mapping[str, float]) -> dict[str, float]:
    """Add what each job costs beyond torchrun, and each mirror beyond the job without it, where both have run."""
    figures = dict(measured)

    def difference(quantity: str, job: str, baseline: str) -> float | None:
        keys = f"{job}_{quantity}", f"{baseline}_{quantity}"
        return measured[keys[0]] - measured[keys[1]] if all(key in measured for key in keys) else None

    for job in (job for job in JOBS if job.redundancy is not None):
        if (added_ms := difference("step_ms", job.name, job.baseline)) is not None:
            figures[f"{job.name}_added"] = added_ms / measured[f"{job.baseline}_step_ms"]
        for quantity, key in (("allocated_gib", "gib"), ("reserved_gib",) * 2, ("host_gib",) * 2):
            if (extra := difference(quantity, job.name, job.baseline)) is not None:
                figures[f"{job.name}_extra_{key}"] = extra
    for name, mirrored in MIRRORED.items():
        if (mirror_ms := difference("step_ms", mirrored, name)) is not None:
            figures[f"{name}_mirror_ms"] = mirror_ms
    return {name: round(value, 4) for name, value in figures.items()}


def why_unrepresentative(job: CostJob, status: Mapping[str, Any]) -> str | None:
    """Say why the timed steps of a job under Keepstep are not those of a healthy job with its redundancy."""
    if not status:
        return "the controller did not answer"
    if status["incidents"]:
        return f"it had an incident: {status['incident']['reason']}"
    if not status["overhead"]:
        return f"Keepstep has not measured a step: {status['protection']['reason']}"
    if job.redundancy != "off" and not (status["protection"]["on"] and status["mirrors"]["covered"]):
        return f"no mirror protects it: {status['protection']['reason'] or status['mirrors']}"
    return None


def summary(jobs: Sequence[CostJob], figures: Mapping[str, float]) -> str:
    columns = {
        "step, ms": ("step_ms", "{:.1f}"),
        "added": ("added", "{:+.1%}"),
        "claimed": ("claimed", "{:.1%}"),
        "GPU, GiB": ("allocated_gib", "{:.1f}"),
        "extra allocated": ("extra_gib", "{:+.2f}"),
        "extra reserved": ("extra_reserved_gib", "{:+.2f}"),
        "extra host": ("extra_host_gib", "{:+.2f}"),
    }

    def cell(job: CostJob, key: str, form: str) -> str:
        value = figures.get(f"{job.name}_{key}")
        return "" if value is None else form.format(value)

    rows = [(job.name, *(cell(job, *column) for column in columns.values())) for job in jobs]
    return table(("job", *columns), rows)


class GpuBenchmark:
    """Runs jobs one after another, and rewrites the JSON file with each result."""

    def __init__(self, options: Options, folder: Path, timelines: Sequence[str], *, on_stub: bool) -> None:
        self.figures: dict[str, float] = {}
        self.failures: dict[str, str] = {}
        self.machine = {"devices": "stub" if on_stub else "real", "driver": driver_version()}
        self._options = options
        self._folder = folder
        self._timelines = timelines
        self._on_stub = on_stub
        self._began_s = time.monotonic()

    def run(self, jobs: Sequence[CostJob], limit_s: float) -> None:
        self._write()
        with contextlib.ExitStack() as stack:
            checkpoints = Path(stack.enter_context(tempfile.TemporaryDirectory()))  # gigabytes, not kept
            launches = (stack.enter_context(self._launch(job, checkpoints)) for job in jobs)
            following = next(launches, None)
            for job in jobs:
                running = following
                assert running is not None
                left_s = self._began_s + limit_s - time.monotonic()
                if left_s < MIN_JOB_S:
                    self._fail(job, f"not run, because the time limit of {limit_s:.0f} s was near")
                    continue
                running.start(min(left_s, job.limit_s + TIMELINE_S * (job.name in self._timelines)))
                following = next(launches, None)
                try:
                    self._measure(job, running)
                except (KeepstepError, OSError) as error:
                    self._fail(job, str(error))
                    running.abort()
                running.end()

    def _launch(self, job: CostJob, checkpoints: Path) -> GatedJob:
        folder = self._folder / job.name
        shutil.rmtree(folder, ignore_errors=True)  # an earlier run's file `start` would open the gate
        arguments = [job.workload, *(["--tiny"] if self._on_stub else [])]
        for name in ("warm_up", "timed", "read_every", "recorded"):
            arguments += [f"--{name.replace('_', '-')}", str(getattr(job, name))]
        if job.redundancy is None:
            return GatedJob(folder, arguments, None)
        flags = ["--redundancy", "off"] if job.redundancy == "off" else []
        if job.is_killed_and_saved:
            flags += ["--checkpoint-dir", str(checkpoints)]
        return GatedJob(folder, arguments, flags)

    def _measure(self, job: CostJob, running: GatedJob) -> None:
        self.machine |= running.wait_for("machine", "its first use of the GPU")["versions"]
        memory = running.wait_for("memory", "the timed steps")
        steps = running.reports("step")
        if not all(math.isfinite(step.get("loss", 0.0)) for step in steps):
            raise JobFailed("its loss is not finite")
        found = step_figures(job, steps)
        if job.redundancy is not None:
            status = running.status_with_overhead()
            if reason := why_unrepresentative(job, status):
                raise JobFailed(f"its times do not count, because {reason}")
            found["claimed"] = status["overhead"]["added"]
        found["allocated_gib"] = memory["allocated_bytes"] / GIB
        found["reserved_gib"] = memory["reserved_bytes"] / GIB
        found["host_gib"] = running.host_bytes() / GIB
        self._record(job, found)
        if job.name in self._timelines:
            self._say(f"{job.name}: recorded {running.record_timeline()}")
        if job.is_killed_and_saved:
            self._record(job, {"recovery_s": running.recover(kill_after_s=found["step_ms"] / 2000)})
            save = running.stop_with_save()
            self._record(job, {"save_s": save["seconds"], "save_gb": save["bytes"] / 1e9})

    def _record(self, job: CostJob, found: Mapping[str, float]) -> None:
        before = self.figures
        self.figures = with_comparisons(before | {f"{job.name}_{key}": value for key, value in found.items()})
        self._say(", ".join(f"{key} {value:.4g}" for key, value in self.figures.items() if key not in before))
        self._write()

    def _fail(self, job: CostJob, reason: str) -> None:
        self.failures[job.name] = reason
        self._say(f"{job.name} FAILED: {reason}")
        self._write()

    def _say(self, line: str) -> None:
        print(f"[{time.monotonic() - self._began_s:3.0f} s] {line}", flush=True)

    def _write(self) -> None:
        packages = ("transformers",)
        machine = self.machine | {"run": "quick" if self._options.quick else "full"}
        figures = self.figures | {"failed_runs": len(self.failures)}
        write_json(self._options, figures, packages=packages, machine=machine)


def driver_version() -> str:
    command = ["nvidia-smi", "--query-gpu=driver_version", "--format=csv,noheader"]
    try:
        return subprocess.check_output(command, text=True, timeout=20).partition("\n")[0]
    except (OSError, subprocess.SubprocessError):
        return "unknown"


def restart_on_stub_without_gpu() -> None:
    from tests.cuda.hardware import uses_stub  # imports torch

    if uses_stub():
        os.environ.pop("CUDA_VISIBLE_DEVICES", None)
        os.environ["CUDA_STUB_DEVICES"] = "1"
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (os.environ.get("PYTHONPATH"), str(ROOT))))
        os.execv(sys.executable, [sys.executable, "-m", "tests.cuda.stub", __file__, *sys.argv[1:]])


def own_options() -> argparse.ArgumentParser:
    names = [job.name for job in JOBS]
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--only", choices=list(MIRRORED), help="run the three jobs of this workload")
    parser.add_argument(
        "--logs", type=Path, metavar="DIR", help="keep each job's console and logs in DIR/JOB"
    )
    parser.add_argument(
        "--timeline",
        nargs="*",
        choices=names,
        metavar="JOB",
        help="after the timed steps, record the GPU and all Python threads in DIR/JOB/timeline.json.gz; "
        f"any of {', '.join(names)} (default: the jobs with a mirror)",
    )
    parser.add_argument(
        "--time-limit",
        type=float,
        metavar="SECONDS",
        help=f"for all jobs together (default: {TIME_LIMIT_S:.0f}, and more on the stub)",
    )
    return parser


def main() -> None:
    chosen = argparse.Namespace()
    options = parse_options(__doc__, parents=[own_options()], namespace=chosen)
    if chosen.timeline is not None and chosen.logs is None:
        sys.exit("--timeline needs a folder for its files: add --logs DIR")
    on_stub = "CUDA_STUB_DIR" in os.environ
    if on_stub:
        print(STUB_NOTICE, flush=True)
    else:
        restart_on_stub_without_gpu()
    jobs = [
        sized(job, quick=options.quick, on_stub=on_stub)
        for job in JOBS
        if chosen.only in (None, job.workload)
    ]
    timelines = [] if chosen.timeline is None else chosen.timeline or list(MIRRORED.values())
    with stoppable(), tempfile.TemporaryDirectory() as temporary:
        folder = (chosen.logs or Path(temporary)).absolute()
        benchmark = GpuBenchmark(options, folder, timelines, on_stub=on_stub)
        benchmark.run(jobs, chosen.time_limit or TIME_LIMIT_S * (STUB_SLOWDOWN if on_stub else 1))
        print(summary(jobs, benchmark.figures))
        print(", ".join(f"{name} {version}" for name, version in benchmark.machine.items()), flush=True)
        for job in jobs:
            if (trace := folder / job.name / "timeline.json").exists():
                packed = compress_timeline(trace)
                print(f"{packed}: {packed.stat().st_size / 1e6:.1f} MB", flush=True)
    if on_stub:
        print(STUB_NOTICE)
    if benchmark.failures:
        sys.exit(f"failed: {', '.join(benchmark.failures)}")
    if not on_stub:
        budgets.print_missed(options.benchmark, benchmark.figures)


if __name__ == "__main__":
    main()
