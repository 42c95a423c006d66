"""A silent node is replaced only if it is still silent after a commit, and after the other ranks have stopped."""

import pytest

from keepstep.core.actions import InterruptStep, KillWorker, Persist
from keepstep.core.events import (
    AgentDisconnected,
    AgentJoined,
    BackupMissed,
    HeartbeatResumed,
    RanksStalled,
    ScriptTimeoutsChanged,
    Ticked,
)
from keepstep.core.job.machine import JobMachine
from keepstep.core.state.suspicions import Confirmation
from tests.unit.core.cluster import cluster, place, stay_silent
from tests.unit.core.harness import of, report_failure


def with_spare_node():
    return cluster(dict.fromkeys("abc", 1), world_size=2, shards="xx")


def silent_until(stage):
    job = with_spare_node()
    for _ in range(40):
        stay_silent(job, "b", 0.25)
        if (pending := job.machine.state.suspicions.pending) and pending.stage is stage:
            return job
    raise AssertionError(job.log_text())


def refutations(job):
    return [note["incident"] for note in job.persisted("note") if note.get("about") == "suspicion_refuted"]


def test_node_that_returns_during_a_slow_commit_costs_nothing():
    job = silent_until(Confirmation.EVIDENCE_AFTER_COMMIT)
    job.send(Ticked(), after_s=20.0)
    job.send(HeartbeatResumed(node="b"))
    job.advance_time(60.0)
    assert not of(InterruptStep, job.past) and not job.persisted("incident")


@pytest.mark.parametrize("stage", [Confirmation.INTERRUPTS, Confirmation.EVIDENCE_AFTER_INTERRUPTS])
def test_node_that_returns_after_the_interrupts_is_reconnected(stage):
    job = silent_until(stage)
    assert [action.worker for action in of(InterruptStep, job.past)] == [0]
    report_failure(job, 0)
    job.send(HeartbeatResumed(node="b"))
    job.advance_time(1.0)
    assert (job.generation.number, job.generation.ranks) == (1, (0, 1))
    assert job.machine.state.incident.evidence["suspicion"]["symptom"] == "unreachable"
    assert not of(KillWorker, job.past)


def test_answers_to_the_interrupts_shorten_the_wait_but_are_no_proof():
    job = silent_until(Confirmation.INTERRUPTS)
    report_failure(job, 0)
    stay_silent(job, "b", 0.75)
    assert place(job, 1) == "c"
    assert "suspicion" in job.machine.state.incident.evidence


def test_node_whose_link_is_back_gets_time_for_its_heartbeats():
    job = silent_until(Confirmation.EVIDENCE_AFTER_COMMIT)
    stay_silent(job, "b", 29, "reached")
    assert not of(InterruptStep, job.past)


def test_nodes_of_one_switch_may_return_one_by_one():
    job = cluster(dict.fromkeys("abcde", 1), world_size=3, shards="xyy")
    stay_silent(job, "bc", 40)
    job.send(HeartbeatResumed(node="c"))
    stay_silent(job, "b", 2.5)
    assert not of(InterruptStep, job.past)


@pytest.mark.parametrize(("has_error", "limit_s"), [(False, 37), (True, 10)])
def test_unreachable_node_outlasts_nccls_retries_unless_they_fail(has_error, limit_s):
    job = with_spare_node()
    job.send(ScriptTimeoutsChanged(worker=0, timeout_s=600.0, nccl_retries_s=37.0))
    stay_silent(job, "b", limit_s - 1)
    assert not of(InterruptStep, job.past)
    if has_error:
        report_failure(job, 0)
    stay_silent(job, "b", 0.5 if has_error else 4)
    assert place(job, 1) == "c"


@pytest.mark.parametrize(
    "event", [BackupMissed(worker=1, reason="late"), RanksStalled(generation=0, holding_gil_s={0: 5.0})]
)
def test_node_is_kept_if_the_other_copy_could_not_be_used(event):
    job = with_spare_node()
    job.send(event)
    stay_silent(job, "b", 20)
    assert not of(InterruptStep, job.past)


def test_ranks_with_the_last_copy_outlive_their_agent_during_a_long_evaluation():
    job = cluster(dict.fromkeys("abc", 1), world_size=2, shards="xy")
    job.send(AgentDisconnected(node="b", reason="reset"))
    stay_silent(job, "b", 100, "refused")
    assert not job.persisted("incident")


@pytest.mark.parametrize(("workers", "after_s", "refuted"), [((1,), 10, [1]), ((), 10, []), ((1,), 2000, [])])
def test_return_refutes_the_suspicion_if_torchrun_would_have_continued(workers, after_s, refuted):
    job = with_spare_node()
    stay_silent(job, "b", 7)
    job.send(AgentJoined(node="b", slots=1, workers=workers, peer="b:7"), after_s=after_s)
    assert refutations(job) == refuted


@pytest.mark.parametrize(("clock_shift_s", "refuted"), [(0.0, [1]), (-2000.0, [])])
def test_later_controllers_refute_the_suspicion_once(clock_shift_s, refuted):
    job = with_spare_node()
    stay_silent(job, "b", 7)
    for _ in range(2):
        job.machine = JobMachine.resume(
            job.machine.state.config, of(Persist, job.past), clock_shift_s=clock_shift_s
        )
        job.send(AgentJoined(node="b", slots=1, workers=(1,), peer="b:7"))
        assert refutations(job) == refuted


@pytest.mark.parametrize("silent_s", [4, 7], ids=["during the interrupts", "during the recovery"])
def test_crash_of_the_last_copy_is_not_hidden_by_a_suspicion(silent_s):
    job = cluster(dict.fromkeys("abcd", 1), world_size=3, shards="xxy")
    stay_silent(job, "b", silent_s)
    assert of(InterruptStep, job.past)
    job.send(AgentDisconnected(node="c", reason="reset"))
    report_failure(job, 0)
    stay_silent(job, "c", 28, "refused")
    assert "node c is lost" not in job.log_text()
    stay_silent(job, "c", 4, "refused")
    assert "node c is lost" in job.log_text()
