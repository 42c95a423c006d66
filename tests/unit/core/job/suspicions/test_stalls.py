"""What the controller does about stalled GPUs, blocked interpreters and recoveries that keep failing."""

from __future__ import annotations

import pytest

from keepstep.core.actions import EndJob
from keepstep.core.events import (
    CollectiveStalled,
    HeartbeatResumed,
    Progressed,
    RanksStalled,
    ScriptTimeoutsChanged,
)
from keepstep.core.timeouts import Workload
from keepstep.exit_codes import EXIT_RESTART_IN_PLACE
from tests.unit.core.cluster import cluster, stay_silent
from tests.unit.core.harness import of, report_failure, report_plan, training
from tests.unit.core.transparent_job import kill_rank, killed, replace_killed, wait_for_ranks, with_shards


def stall(job, **fields):
    """Report a stall. By default, the other ranks wait for those that are in a kernel."""
    if "in_kernel_s" in fields:
        others = set(job.generation.ranks) - fields["in_kernel_s"].keys()
        fields.setdefault("on_host_s", dict.fromkeys(others, 1.0))
    job.send(RanksStalled(generation=job.generation.number, **fields))
    job.advance_time(0.2)


def test_stalled_gpu_is_replaced_once_per_step():
    job = with_shards("aa")
    stall(job, in_kernel_s={1: 30.0})
    replace_killed(job)
    stall(job, in_kernel_s={2: 300.0})
    assert killed(job) == [1] and job.generation.ranks == (0, 2)


@pytest.mark.parametrize("last_s", [300.0, 301.0])
def test_sample_from_before_a_committed_step_replaces_no_rank(last_s):
    job = with_shards("aa")
    stall(job, in_kernel_s={1: 30.0})
    replace_killed(job)
    stall(job, in_kernel_s={2: 300.0})
    job.resume_all(6)
    for _ in range(2):  # a group's timeout repeats the sample
        stall(job, in_kernel_s={2: last_s})
    assert killed(job) == [1]


def test_stall_that_outlasts_a_late_report_of_progress_is_still_recovered():
    job = with_shards("aa")
    stall(job, in_kernel_s={1: 29.0})
    job.send(Progressed(worker=0, generation=0, step=6, published=5))
    stall(job, in_kernel_s={1: 31.0})
    assert not killed(job)
    stall(job, in_kernel_s={1: 33.0})
    assert killed(job) == [1]


@pytest.mark.parametrize(
    ("shards", "config", "fields"),
    [
        ("aa", {}, {"in_kernel_s": {1: 29.0}}),
        ("aa", {}, {"in_kernel_s": {0: 1.0, 1: 99.0}}),
        ("aa", {}, {"in_kernel_s": {1: 99.0}, "on_host_s": {}}),
        ("ab", {}, {"in_kernel_s": {1: 99.0}}),
        ("aa", {"hang_timeout_s": 0}, {"in_kernel_s": {1: 999.0}}),
        ("aa", {"stall_timeout_s": 100.0}, {"in_kernel_s": {1: 99.0}}),
        ("aa", {"spares": 0, "max_restarts": 0}, {"in_kernel_s": {1: 99.0}}),
        ("aa", {}, {"in_collective_s": {0: 9999.0}}),
        ("aa", {}, {"in_collective_s": {0: 99.0}, "holding_gil_s": {1: 99.0}}),
        ("aa", {}, {"holding_gil_s": {0: 9999.0, 1: 9999.0}}),
        ("aa", {}, {"holding_gil_s": {0: 99.0, 1: 99.0}, "stuck_collective": "all_reduce #5"}),
        ("aa", {}, {"on_host_s": {0: 99.0}, "overdue_s": 20.0}),
    ],
)
def test_job_that_may_be_healthy_is_left_alone(shards, config, fields):
    job = with_shards(shards, **config)
    stall(job, **fields)
    assert not job.persisted("incident")


def test_stall_that_ended_by_itself_raises_the_limit():
    job = with_shards("aa")
    stall(job, in_kernel_s={1: 25.0})
    stall(job, in_kernel_s={0: 49.0})
    assert not killed(job)
    stall(job, in_kernel_s={0: 50.0})
    assert killed(job) == [0]


@pytest.mark.parametrize(("config", "limit_s"), [({}, 7260.0), ({"hang_timeout_s": 600.0}, 600.0)])
def test_timeout_reconnects_ranks_that_are_all_blocked(config, limit_s):
    """The script's own timeout gets a minute to take effect first."""
    job = with_shards("ab", **config)
    job.send(ScriptTimeoutsChanged(worker=0, timeout_s=7200.0))
    stall(job, in_collective_s={0: limit_s - 1}, holding_gil_s={1: limit_s - 1})
    assert job.generation.number == 0
    stall(job, in_collective_s={0: limit_s + 1}, holding_gil_s={1: limit_s + 1})
    assert job.generation.number == 1 and "all ranks are blocked" in job.log_text()


@pytest.mark.parametrize(
    ("config", "startup_s", "limit_s"),
    [({}, 10.0, 37.0), ({}, 200.0, 202.0), ({"stall_timeout_s": 5.0}, 200.0, 5.0)],
)
def test_stalled_gpu_gets_the_time_of_a_recovery_and_of_nccls_retries(config, startup_s, limit_s):
    job = with_shards("aa", **config)
    job.machine.state.protection.replicas.workload = Workload(startup_s=startup_s)
    job.send(ScriptTimeoutsChanged(worker=0, timeout_s=600.0, nccl_retries_s=37.0))
    stall(job, in_kernel_s={1: limit_s - 1})
    assert not killed(job)
    assert job.machine.snapshot()["awaited"]["for"] == "the GPU of rank 1: worker 1"
    stall(job, in_kernel_s={1: limit_s + 1})
    assert killed(job) == [1]


def test_stalled_gpu_is_no_hardware_failure():
    job = with_shards("aa")
    job.machine.state.members.keep_nodes_whole()
    stall(job, in_kernel_s={1: 31.0})
    assert job.machine.state.incident.cause == "suspicion"
    assert not job.machine.state.node_groups.avoided_until_s


def test_kernel_that_is_long_again_refutes_the_suspicion():
    job = with_shards("aa")
    stall(job, in_kernel_s={1: 31.0})
    replace_killed(job)
    for waited_s, refutations in [(3.0, 0), (20.0, 1), (25.0, 1)]:
        stall(job, in_kernel_s={2: waited_s})
        assert [note.get("about") for note in job.persisted("note")].count("suspicion_refuted") == refutations


@pytest.mark.parametrize(
    ("config", "retries_s", "limit_s"),
    [({}, 0.0, 15.0), ({}, 37.0, 37.0), ({"collective_timeout_s": 2.0}, 37.0, 2.0)],
)
def test_stuck_collective_is_repeated_after_nccls_retries(config, retries_s, limit_s):
    job = with_shards("aa", **config)
    job.send(ScriptTimeoutsChanged(worker=0, timeout_s=600.0, nccl_retries_s=retries_s))
    for stalled_s in (limit_s - 0.5, limit_s + 0.5):
        assert job.generation.number == 0
        job.send(CollectiveStalled(worker=0, generation=0, reason="stuck", stalled_s=stalled_s))
        job.advance_time(0.2)
    assert job.generation.number == 1
    assert job.machine.state.incident.evidence["suspicion"]["symptom"] == "stalled"


def test_outage_does_not_count_toward_a_stall():
    job = cluster({"a": 1, "b": 1}, world_size=2, shards="xx")
    stay_silent(job, "b", 40)
    job.send(HeartbeatResumed(node="b"))
    job.send(CollectiveStalled(worker=0, generation=0, reason="stuck", stalled_s=41.0))
    assert not job.persisted("incident")


def test_one_of_the_blocked_replicas_stays():
    job = with_shards("aaa")
    kill_rank(job, 2)
    for _ in range(2):
        stall(job, holding_gil_s={0: 999.0, 1: 999.0, 3: 999.0})
    assert killed(job) == [0] and job.log_text().count("holds the only copy") == 1


def test_blocked_survivor_with_the_last_copy_gets_the_scripts_timeout():
    job = with_shards("aa")
    kill_rank(job, 1)
    stall(job, holding_gil_s={0: 1799.0})
    assert not killed(job)
    stall(job, holding_gil_s={0: 1801.0})
    assert killed(job) == [0]


@pytest.mark.parametrize("has_voted", [False, True])
def test_replica_counts_as_stashed_if_it_restarted_before_the_vote(has_voted):
    job = with_shards("aaa")
    kill_rank(job, 2)
    if has_voted:
        report_plan(job, 0, 5)
    job.die(0, status=EXIT_RESTART_IN_PLACE)
    job.advance_time(0.1)
    wait_for_ranks(job)
    stall(job, holding_gil_s={1: 30.0})
    assert killed(job) == ([] if has_voted else [1])


def test_model_aware_survivor_with_a_blocked_launch_restarts_in_place():
    job = training()
    job.die(2)
    job.die(0, status=EXIT_RESTART_IN_PLACE)
    incident = job.machine.state.incident
    assert incident.restarted_in_place == [0] and len(incident.victims) == 1 and not incident.stashed_by


def test_survivor_that_has_voted_may_hold_the_gil():
    job = with_shards("aaa")
    kill_rank(job, 2)
    report_plan(job, 0, 5)
    stall(job, holding_gil_s={0: 99.0})
    assert not killed(job)


def test_survivor_that_outlives_sigkill_gets_a_spare():
    job = with_shards("aaa", spares=2)
    kill_rank(job, 2)
    stall(job, holding_gil_s={0: 30.0})
    assert job.generation.ranks == (0, 1, 3)
    job.advance_time(31.0)
    assert job.generation.ranks == (4, 1, 3)


@pytest.mark.parametrize("max_restarts", [None, 1])
def test_recovery_escalates_within_five_timeouts(max_restarts):
    job = with_shards("aaa", spares=0, max_restarts=max_restarts)
    report_failure(job, 0)
    kills = []
    for _ in range(5):
        job.advance_time(600.0)
        before = len(killed(job))
        report_failure(job, job.generation.ranks[0])
        job.advance_time(0.2)
        kills.append(killed(job)[before:])
        if len(kills) < 5:
            replace_killed(job)
    assert kills == [[], [], [0], [1, 2], [3, 4, 5] if max_restarts else []]
    assert bool(of(EndJob, job.past)) == (max_restarts is None)
    assert "5 consecutive generations failed" in job.log_text()
