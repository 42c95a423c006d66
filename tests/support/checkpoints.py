"""Write small checkpoints without a job, and read checkpoints as a user without Keepstep would."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import torch
from torch import Tensor

from keepstep.checkpoint.manifest import MODEL_AWARE
from keepstep.checkpoint.pieces import stage
from keepstep.checkpoint.reader import PartReader
from keepstep.checkpoint.writer import CheckpointPart, write_part
from keepstep.client.step_reports import RunReports
from keepstep.ledger import checkpoints


def part_of(rank: int, world_size: int, tensors: Mapping[str, Tensor], step: int = 5) -> CheckpointPart:
    """Return a part that exports every tensor under "model". Names that start with "own" are per-rank."""
    paths = {name: [("model", name)] for name in tensors}
    groups = {name: "own" for name in tensors if name.startswith("own")}
    pieces = stage(tensors, paths=paths, groups=groups, trained={"weight"})
    return CheckpointPart(
        rank, world_size, step, f"lineage {step}", MODEL_AWARE, pieces, {"record": b"rank %d" % rank}
    )


def commit(path: Path, world_size: int, step: int = 5) -> None:
    checkpoints.commit(
        path.parent,
        path.name,
        step=step,
        lineage=f"lineage {step}",
        world_size=world_size,
        mode=MODEL_AWARE,
        job="job",
    )


def save(directory: Path, step: int, ranks: Sequence[Mapping[str, Tensor]] = (), run: str = "a") -> Path:
    """Write and commit a checkpoint with these tensors on each rank."""
    ranks = ranks or [{"weight": torch.full((4,), float(step))}]
    path = directory / f"step-{step:09d}-{run}-g0"
    for rank, tensors in enumerate(ranks):
        write_part(path, part_of(rank, len(ranks), tensors, step))
    commit(path, len(ranks), step)
    return path


def load(path: Path, rank: int = 0, world_size: int = 1) -> dict[str, Tensor]:
    """Read everything of one rank, and return its tensors."""
    reader = PartReader(path, rank, world_size=world_size, mode=MODEL_AWARE)
    reader.blob("record")
    return dict(reader.tensors())


def flip_bit(file: Path, position: int | None = None) -> None:
    data = bytearray(file.read_bytes())
    data[len(data) // 2 if position is None else position] ^= 1
    file.write_bytes(data)


def run_without_keepstep(code: str, *arguments: object) -> None:
    """Run Python code in a process that cannot import Keepstep."""
    blocked = "import sys; sys.modules['keepstep'] = None\n"
    command = [sys.executable, "-c", blocked + code, *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def assert_continues(baseline: RunReports, runs: Sequence[RunReports], first_steps: Sequence[int]) -> None:
    """Assert that each run starts at its step and reports what the baseline did, and that the last ends like it."""
    for run, first_step in zip(runs, first_steps, strict=True):
        assert run.ranks() == baseline.ranks()
        for rank in baseline.ranks():
            expected, found = baseline.counted(rank), run.counted(rank)
            assert min(found) == first_step
            for step, line in found.items():
                assert line.values == expected[step].values, f"step {step}, rank {rank}"
    assert baseline.finals and runs[-1].finals == baseline.finals
