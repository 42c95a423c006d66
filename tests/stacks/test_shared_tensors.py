"""Large tensors that are equal on ranks without replicas come from a peer, and not from each rank's mirror."""

from __future__ import annotations

import dataclasses

import pytest

from tests.stacks.checks import MARKS, SCRIPTS, check_exact_recoveries, reported_step_bytes
from tests.transparent.harness import (
    CATCH_UP,
    JobDescription,
    Kill,
    assert_continues,
    check,
    run_baseline,
    run_protected,
)

pytestmark = MARKS
SCRIPT = SCRIPTS / "gathered_weights.py"
NEVER = "-1"


def test_running_peer_serves_them(tmp_path):
    job = JobDescription(SCRIPT, ["22", NEVER])
    outcome = check_exact_recoveries(tmp_path, job, Kill(14, at="reduced"), Kill(16, ranks=(0,)))
    assert reported_step_bytes(outcome) < 1e6


@pytest.mark.parametrize("nodes", [1, 2])
def test_peer_that_restarts_leaves_them_with_its_agent(tmp_path, nodes):
    job = JobDescription(SCRIPT, ["10", NEVER], nodes=nodes, environment={"KEEPSTEP_SHARD_LOG_BYTES": "1"})
    outcome = check(tmp_path, job, [Kill(6, at="reduced", node=nodes > 1)])
    assert outcome.incidents[0]["restarted_in_place"] == [0], outcome.describe()
    assert reported_step_bytes(outcome) < 1e6


def test_rank_with_a_local_mirror_fails_again_before_its_first_commit(tmp_path):
    job = JobDescription(
        SCRIPT,
        ["10", NEVER],
        nodes=2,
        options=("--redundancy", "local"),
        environment={"KEEPSTEP_SHARD_LOG_BYTES": "1"},
    )
    outcome = check(tmp_path, job, [Kill(6, at="reduced"), Kill(at=CATCH_UP)])
    assert outcome.incidents[0]["rebuilt_from_mirrors"]["0"] == "node0", outcome.describe()
    assert reported_step_bytes(outcome) < 1e6


def test_they_are_mirrored_once_they_differ(tmp_path):
    outcome = check(tmp_path, JobDescription(SCRIPT, ["11", "5"]), [Kill(8, at="reduced")])
    assert reported_step_bytes(outcome) > 67e6


def test_full_redundancy_survives_the_loss_of_all_peers(tmp_path):
    job = JobDescription(SCRIPT, ["9", NEVER], spares=2, options=("--redundancy", "mirror"))
    check(tmp_path, job, [Kill(6, ranks=(0, 1), at="reduced")])


def test_survivor_saves_them_for_a_lost_rank(tmp_path):
    job = JobDescription(SCRIPT, ["10", NEVER], spares=0)
    baseline = run_baseline(tmp_path / "baseline", job)
    options = ("--max-restarts", "0", "--spare-timeout", "0.1")
    job = dataclasses.replace(job, options=options, checkpoints=tmp_path / "checkpoints")
    first = run_protected(tmp_path / "first", job, [Kill(6, at="reduced")])
    second = run_protected(tmp_path / "second", job, after=first)
    assert second.announcements[0].step == 6, first.describe()
    assert_continues(baseline, first, second)
