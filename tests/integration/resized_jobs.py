"""Compare jobs of `resizable.py` that change their world size with plain PyTorch making the same changes."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from keepstep.client.step_reports import RunReports
from keepstep.platforms.gpu_sharing import SHARED_GPUS_VARIABLE, torchrun_arguments
from tests.integration import jobs

SCRIPT = str(jobs.SCRIPT.with_name("resizable.py"))
TORCHRUN = "-m torch.distributed.run --local-addr 127.0.0.1 --rdzv-backend c10d --rdzv-endpoint 127.0.0.1:0"

Phases = Sequence[tuple[int, int]]  # each world size, and the step count at which it ends
Reported = dict[tuple[int, int], Mapping[str, float]]  # by step and rank


def by_hand(folder: Path, arguments: Sequence[str], phases: Phases) -> Reported:
    """Run the script without Keepstep, with one launch of torchrun for each phase."""
    folder.mkdir()
    for ranks, until in phases:
        script = [SCRIPT, *arguments, "--until", str(until), "--by-hand", str(folder)]
        if gpus := os.environ.get(SHARED_GPUS_VARIABLE):
            script = torchrun_arguments(int(gpus), [sys.executable, "-u", *script])
        command = [sys.executable, *TORCHRUN.split(), "--nproc-per-node", str(ranks), *script]
        done = subprocess.run(
            command, env=jobs.environment(), capture_output=True, text=True, timeout=300, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
    lines = (line for path in folder.glob("rank-*.jsonl") for line in path.read_text().splitlines())
    return {(step, rank): values for step, rank, values in map(json.loads, lines)}


def reported(runs: Iterable[RunReports], phases: Phases) -> Reported:
    """Return the last report of each step and rank, without what a removed rank computed after its last save."""
    return {
        (step, rank): dict(line.values)
        for run in runs
        for rank in run.ranks()
        for step, line in run.counted(rank).items()
        if rank < next(ranks for ranks, until in phases if step < until)
    }


def samples(values: Reported) -> list[float]:
    """Return the indices that all ranks have trained on, step by step."""
    return [
        index for key in sorted(values) for name, index in values[key].items() if name.startswith("sample_")
    ]
