"""Survivors restart while the replacement warms up, at whatever point of a step the failure comes."""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path

from keepstep.core.faults import marker_name
from keepstep.transparent.collectives.operations.log import SHARD_LIMIT_VARIABLE
from tests.stacks.checks import SCRIPTS as STACK_SCRIPTS
from tests.transparent.harness import JobDescription, Kill, restarts, run_baseline, run_protected
from tests.transparent.harness.checks import assert_continues

TRIMMED = {SHARD_LIMIT_VARIABLE: "0"}


def test_mirrored_survivor_leaves_the_commit_barrier(tmp_path: Path) -> None:
    restarts.check_mirrored_barrier(
        tmp_path, JobDescription("straggler.py", ["fsdp", "16", "cpu"], environment=TRIMMED)
    )


def test_no_survivor_waits_for_the_vote_at_the_other_points_of_a_step(tmp_path: Path) -> None:
    restarts.check_other_points(
        tmp_path, JobDescription("straggler.py", ["fsdp", "23", "cpu"], environment=TRIMMED)
    )


def test_survivors_with_replicas_leave_the_commit_barrier_or_roll(tmp_path: Path) -> None:
    job = JobDescription("straggler.py", ["hsdp", "16", "cpu"], ranks=4, environment=TRIMMED)
    assert restarts.check_replicated_barrier(tmp_path, job) == [[0], [0], [2]]


def test_survivor_leaves_the_shared_tensors_of_the_update_that_the_mirrors_hold(tmp_path: Path) -> None:
    job = JobDescription(STACK_SCRIPTS / "gathered_weights.py", ["9", "-1", "cpu"], environment=TRIMMED)
    faults = [*restarts.in_barrier(6, 0), "rank=1,step=6,at=after_gate"]
    assert restarts.restarted_ranks(restarts.check_early_restarts(tmp_path, job, faults=faults)) == [[0]]


def test_survivor_whose_mirror_is_lost_leaves_the_commit_barrier(tmp_path: Path) -> None:
    job = JobDescription("straggler.py", ["fsdp", "9", "cpu"], nodes=2, environment=TRIMMED)
    outcome = restarts.check_early_restarts(tmp_path, job, [Kill(6, at="reduced", node=True)])
    assert restarts.restarted_ranks(outcome) == [[0]]


def test_rank_that_combines_the_votes_may_die_or_hang(tmp_path: Path) -> None:
    job = JobDescription(
        "straggler.py", ["fsdp", "14", "cpu"], options=("--max-restarts", "20"), timeout_s=400
    )
    baseline = run_baseline(tmp_path / "baseline", job)
    faults = ["rank=1,step=6,at=backward", "rank=0,step=6,at=vote"]
    faults += ["rank=1,step=11,at=backward", "rank=0,step=11,at=vote,kind=stop"]
    job = dataclasses.replace(job, environment={"KEEPSTEP_FAULTS": json.dumps(faults)})
    outcome = run_protected(tmp_path / "protected", job, [])
    assert_continues(baseline, outcome)
    assert all((outcome.run_dir / marker_name(number)).exists() for number in range(len(faults)))
    assert [incident["steps_lost"] for incident in outcome.incidents] == [0, 0], outcome.describe()
