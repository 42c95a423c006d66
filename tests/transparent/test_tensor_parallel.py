"""A Llama's usual plan for tensor parallelism, whose gradients have other placements than their parameters."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from tests.transparent.harness import JobDescription, Kill, Stop, check, run_protected
from tests.transparent.harness.drills import Drills
from tests.transparent.harness.life_cycle import MIGRATION, LifeCycle


class TestLlamaPlan(LifeCycle):
    job = JobDescription("llama_plan.py", ["44", "--keep-gradients"])
    plan = (
        Drills(),
        Kill(12, ranks=(1,), at="before backward"),
        Kill(15, ranks=(0,), at="updated"),
        Stop(18, number=signal.SIGTERM),
        MIGRATION,
    )


def test_split_embedding_is_rebuilt_from_its_mirror(tmp_path: Path) -> None:
    job = JobDescription("llama_plan.py", ["10", "--embedding-only"])
    [incident] = check(tmp_path, job, [Kill(7, ranks=(1,))]).incidents
    assert "1" in incident["rebuilt_from_mirrors"]


@pytest.mark.parametrize("flags", [["--embedding-only"], []], ids=["embedding", "whole-plan"])
def test_gradients_are_copied_from_a_replica(tmp_path: Path, flags: list[str]) -> None:
    job = JobDescription("llama_plan.py", ["10", "--keep-gradients", *flags], ranks=4)
    [incident] = check(tmp_path, job, [Kill(7, ranks=(1,))]).incidents
    assert "rebuilt_from_mirrors" not in incident


def test_tied_embedding_is_rebuilt_under_fsdp(tmp_path: Path) -> None:
    job = JobDescription("llama_plan.py", ["10", "--tied", "--fsdp"], ranks=4)
    [incident] = check(tmp_path, job, [Kill(7, ranks=(2,))]).incidents
    assert "2" in incident["rebuilt_from_mirrors"]


def test_state_that_cannot_be_rebuilt_trains_unprotected_and_says_why(tmp_path: Path) -> None:
    outcome = check(tmp_path, JobDescription("llama_plan.py", ["8", "--embedding-only", "--peaks"], spares=0))
    [line, *_] = (line for line in outcome.console.splitlines() if "protection off" in line)
    assert "the placement Partial(max) is not supported" in line, outcome.describe()
    assert "protection is on again" not in outcome.console


BROKEN_RESTORE = """
import sys
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
gradients = sys.modules["keepstep.transparent.tensors.serving.gradients"]
gradients.Gradients.place = lambda *_: torch.zeros(2).copy_(torch.zeros(3))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for _ in range(10):
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
dist.destroy_process_group()
"""


def test_restore_that_raises_twice_is_followed_by_a_rollback(tmp_path: Path) -> None:
    (script := tmp_path / "train.py").write_text(BROKEN_RESTORE)
    job = JobDescription(
        script, spares=0, options=("--max-restarts", "3")
    )  # a spare's drill would find the error
    outcome = run_protected(tmp_path / "protected", job, [Kill(6, ranks=(1,))])
    [incident] = outcome.incidents
    assert (outcome.exit_code, incident["resolution"]) == (0, "rollback"), outcome.describe()
    assert incident["generations"] == [1, 2, 3]
    assert "restore of the state failed: RuntimeError: The size of tensor a" in outcome.console
