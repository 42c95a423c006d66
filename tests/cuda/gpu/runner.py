"""Test and measure real GPUs, or without any the stub with one device. A failed part does not end the run."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import platform
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from keepstep.inputs.redaction import Redactor
from keepstep.platforms.gpu_sharing import LIMITS
from keepstep.tools.doctor.gpu.gpu_archive import write_archive
from keepstep.tools.local_job import processes_with
from tests.cuda import hardware
from tests.cuda.gpu.parts import PARTS, Machine, Part
from tests.support.lanes import ROOT
from tests.support.stuck_jobs import save_stacks

# Twice a part's time on an H200. The stub computes on the cores.
GPU_LIMIT_S, STUB_LIMIT_S = 720.0, 7200.0
PROGRESS_S = 30.0
PART_VARIABLE = "TEST_GPU_PART"  # marks a part's processes
SHOWN_FAILURES = 10
# The most useful files come first.
ARCHIVED = (
    *("summary.txt", "*/console.txt", "*/results.jsonl", "*/figures.json", "**/*.stacks.txt"),
    *(
        "**/*launcher.txt",
        "**/*console.txt",
        "**/output.txt",
        "**/node?.txt",
        "**/controller.log",
        "**/logs/*.stderr",
    ),
)
_DESCRIBE_GPU = """
import json, torch
gpu = torch.cuda.get_device_properties(0)
nccl = ".".join(map(str, torch.cuda.nccl.version()))
print(json.dumps([f"{torch.cuda.device_count()} x {gpu.name}, NCCL {nccl}", gpu.total_memory]))
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class PartResult:
    """A finished part. `exit_code` is None if it was ended, and `outcomes` has the outcome of each test."""

    name: str
    exit_code: int | None
    duration_s: float
    outcomes: Mapping[str, str]

    @property
    def row(self) -> str:
        result = {0: "passed", None: "ENDED"}.get(self.exit_code, "FAILED")
        return f"{self.name:8} {result:6} {self.duration_s:5.0f} s  {count(self.outcomes)}".rstrip()


def count(outcomes: Mapping[str, str]) -> str:
    return ", ".join(f"{number} {outcome}" for outcome, number in Counter(outcomes.values()).most_common())


def read_outcomes(folder: Path) -> dict[str, str]:
    """Return the last result of each test, which is that of its teardown if that has failed."""
    with contextlib.suppress(FileNotFoundError):
        lines = (folder / "results.jsonl").read_text().split("\n")[:-1]
        return {result["test"]: result["outcome"] for result in map(json.loads, lines)}
    return {}


def find_machine() -> Machine:
    import torch

    versions = f"Python {platform.python_version()}, PyTorch {torch.__version__}"
    if hardware.uses_stub():
        return Machine(
            description=f"the CUDA stub, which says nothing about real GPUs; {versions}", gpu_bytes=0
        )
    # In another process, so that this one holds no GPU memory.
    answer = subprocess.check_output([sys.executable, "-c", _DESCRIBE_GPU], timeout=120)
    gpus, gpu_bytes = json.loads(answer.splitlines()[-1])
    return Machine(description=f"{gpus}, {versions}", gpu_bytes=gpu_bytes)


def run_part(name: str, command: Sequence[str], folder: Path, limit_s: float) -> PartResult:
    """Run a part until it ends, its time is up, or the runner gets SIGINT or SIGTERM."""
    began_s = time.monotonic()
    mark = {PART_VARIABLE: str(folder)}
    variables = os.environ | mark | {"PYTHONFAULTHANDLER": "1", "PYTHONUNBUFFERED": "1"}
    with (folder / "console.txt").open("ab") as console:
        process = subprocess.Popen(
            command,
            cwd=ROOT,
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=console,
            stderr=console,
            start_new_session=True,
        )
    try:
        while process.poll() is None and (left_s := began_s + limit_s - time.monotonic()) > 0:
            try:
                process.wait(min(PROGRESS_S, left_s))
            except subprocess.TimeoutExpired:
                print(
                    f"  {name}: {time.monotonic() - began_s:.0f} s  {count(read_outcomes(folder))}",
                    flush=True,
                )
    finally:
        exit_code = process.poll()
        if exit_code is None:
            save_stacks(processes_with(**mark), folder, always=True)
        process.wait()
    duration_s = time.monotonic() - began_s
    return PartResult(name=name, exit_code=exit_code, duration_s=duration_s, outcomes=read_outcomes(folder))


def summary(machine: Machine, results: Sequence[PartResult], folder: Path) -> Iterator[str]:
    yield f"Ran on {machine.description}"
    if hardware.shares_gpu():
        yield f"The tests' workers shared one GPU. {LIMITS}"
    figures = folder / "costs" / "figures.json"
    if figures.exists() and not machine.on_stub:
        yield ", ".join(
            f"{name} {value:.3g}" for name, value in json.loads(figures.read_text())["figures"].items()
        )
    failed = [test for result in results for test, outcome in result.outcomes.items() if outcome == "failed"]
    yield from (f"FAILED {test}" for test in failed[:SHOWN_FAILURES])
    yield from (result.row for result in results)


def parse_arguments(arguments: Sequence[str] | None, parts: Mapping[str, Part]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.cuda.gpu", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"any of {', '.join(parts)} (default: all)")
    parser.add_argument("--archive", type=Path, default=ROOT / "build" / "test-gpu.tar.gz", metavar="FILE")
    parser.add_argument(
        "--limit", type=float, metavar="SECONDS", help=f"for each part (default on GPUs: {GPU_LIMIT_S:.0f})"
    )
    options = parser.parse_args(arguments)
    if unknown := [name for name in options.parts if name not in parts]:
        parser.error(f"there is no part {unknown[0]}. Choose from: {', '.join(parts)}")
    options.archive.parent.mkdir(parents=True, exist_ok=True)
    return options


def main(arguments: Sequence[str] | None = None, parts: Mapping[str, Part] = PARTS) -> int:
    options = parse_arguments(arguments, parts)
    os.environ.setdefault("CUDA_STUB_DEVICES", "1")
    machine = find_machine()
    if machine.on_stub:
        os.environ.pop("CUDA_VISIBLE_DEVICES", None)
    # Keepstep also works without its C code, and the builder says what is lost then.
    subprocess.run([sys.executable, "-m", "keepstep.native.build"], cwd=ROOT, check=False, timeout=600)
    limit_s = options.limit or (STUB_LIMIT_S if machine.on_stub else GPU_LIMIT_S)
    # If root starts the tests, their jobs run as another user.
    folder = Path(tempfile.mkdtemp(prefix="test-gpu-"))
    folder.chmod(0o755)
    print(
        f"Running on {machine.description}. Each part's console is in {folder}/PART/console.txt", flush=True
    )
    names = list(dict.fromkeys(options.parts or parts))
    results = []
    previous_handler = signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt):
        for name in names:
            (folder / name).mkdir()
            results.append(
                run_part(name, parts[name].command(machine, folder / name), folder / name, limit_s)
            )
            print(results[-1].row, flush=True)
    signal.signal(signal.SIGTERM, previous_handler)

    unfinished = [f"{name:8} INTERRUPTED" for name in names[len(results) :]]
    report = "\n".join([*summary(machine, results, folder), *unfinished])
    (folder / "summary.txt").write_text(f"{report}\n")
    redactor = Redactor()
    redactor.learn(os.environ)
    write_archive(options.archive, folder, {"checks": []}, redactor, patterns=ARCHIVED)
    has_passed = [result.exit_code for result in results] == [0] * len(names)
    if has_passed:
        shutil.rmtree(folder, ignore_errors=True)
    print(f"\nConsoles and stacks: {options.archive}\n{report}", flush=True)
    return 0 if has_passed else 1
