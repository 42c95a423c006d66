"""The parts of `make test-gpu`, the most informative first. Each takes at most six minutes on one H200 with 16 cores."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass
from pathlib import Path

LANE_PARTS = 3
MAX_PROCESSES = 12
HOST_BYTES_PER_TEST = 8 << 30
GPU_BYTES_PER_TEST = 6 << 30
_HERE = "tests/cuda/gpu"
_TOOLS = ("tests/cuda/test_demo.py", "tests/cuda/test_prove.py")


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine:
    """The devices of a run. `gpu_bytes` is the size of the first, and 0 on the stub."""

    description: str
    gpu_bytes: int

    @property
    def on_stub(self) -> bool:
        return not self.gpu_bytes

    def test_processes(self) -> int:
        """Return how many tests of small jobs fit side by side."""
        cores = len(os.sched_getaffinity(0))
        limits = [
            MAX_PROCESSES,
            os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // HOST_BYTES_PER_TEST,
        ]
        limits += [cores] if self.on_stub else [cores * 3 // 4, self.gpu_bytes // GPU_BYTES_PER_TEST]
        return max(1, min(limits))


@dataclass(frozen=True, slots=True)
class PytestPart:
    """Tests of the CUDA lane. With `is_alone`, one test has the GPU at a time."""

    arguments: tuple[str, ...]
    is_alone: bool = False

    def command(self, machine: Machine, folder: Path) -> list[str]:
        # Never 0: the process that writes the results must keep its user, and outlive a test's timeout.
        processes = 1 if self.is_alone else machine.test_processes()
        return [
            *(sys.executable, "-m", "pytest", *self.arguments, "-m", "not needs_stub and not several_gpus"),
            *(
                "-v",
                "-n",
                str(processes),
                "--basetemp",
                str(folder / "jobs"),
                "--durations=10",
                "--timeout=300",
            ),
            *(
                "-p",
                "no:cacheprovider",
                "-p",
                "tests.cuda.gpu.results",
                "--results",
                str(folder / "results.jsonl"),
            ),
        ]


@dataclass(frozen=True, slots=True)
class ProgramPart:
    """Arguments of `python`, in which `{}` stands for the part's folder. The stub gets `small_sizes` too."""

    arguments: tuple[str, ...]
    small_sizes: tuple[str, ...] = ()

    def command(self, machine: Machine, folder: Path) -> list[str]:
        arguments = [word.format(folder) for word in self.arguments]
        if machine.on_stub:
            arguments = ["-m", "tests.cuda.stub", *arguments, *self.small_sizes]
        return [sys.executable, *arguments]


Part = PytestPart | ProgramPart

_REST_OF_LANE = (
    "tests/cuda",
    *(f"--ignore={path}" for path in (_HERE, *_TOOLS, "tests/cuda/test_doctor.py", "tests/cuda/campaign")),
)
PARTS: dict[str, Part] = {
    "recipes": PytestPart((f"{_HERE}/test_recipes.py",)),
    "costs": ProgramPart(("benchmarks/gpu.py", "--json", "{}/figures.json", "--logs", "{}/jobs")),
    "faults": PytestPart((f"{_HERE}/test_quick_start.py", *_TOOLS, f"{_HERE}/test_faults.py")),
    "large": PytestPart((f"{_HERE}/test_large.py",), is_alone=True),
    "doctor": ProgramPart(
        ("-m", "keepstep", "doctor", "--gpu", "--log-dir", "{}/jobs"), small_sizes=("--state-mb", "1")
    ),
    **{
        f"lane-{number}": PytestPart((*_REST_OF_LANE, f"--part={number}/{LANE_PARTS}"))
        for number in range(1, LANE_PARTS + 1)
    },
}
