"""After direct collectives, survivors restart while the replacement warms up, wherever they are in the step."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.stacks.checks import SCRIPTS as STACK_SCRIPTS
from tests.transparent.harness import JobDescription, restarts

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("baselines")]


def test_mirrored_survivor_leaves_the_commit_barrier(tmp_path: Path) -> None:
    restarts.check_mirrored_barrier(
        tmp_path, JobDescription("straggler.py", ["fsdp", "16", "cuda"], timeout_s=400)
    )


def test_no_survivor_waits_for_the_vote_at_the_other_points_of_a_step(tmp_path: Path) -> None:
    restarts.check_other_points(
        tmp_path, JobDescription("straggler.py", ["fsdp", "23", "cuda"], timeout_s=400)
    )


def test_survivors_with_replicas_leave_the_commit_barrier_or_roll(tmp_path: Path) -> None:
    job = JobDescription("straggler.py", ["hsdp", "16", "cuda"], ranks=4, timeout_s=400)
    first, second, third = restarts.check_replicated_barrier(tmp_path, job)
    assert first == second == [0, 2, 3]
    assert third in ([2], [1, 2])  # rank 1 may not have launched its next all-gather yet


def test_survivor_leaves_the_shared_tensors_of_the_update_that_the_mirrors_hold(tmp_path: Path) -> None:
    job = JobDescription(STACK_SCRIPTS / "gathered_weights.py", ["9", "-1", "cuda"], timeout_s=400)
    faults = [*restarts.in_barrier(6, 0), "rank=1,step=6,at=after_gate"]
    assert restarts.restarted_ranks(restarts.check_early_restarts(tmp_path, job, faults=faults)) == [[0]]
