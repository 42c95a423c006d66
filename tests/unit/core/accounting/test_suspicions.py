"""The guarantee gives no credit for a wrong suspicion, and counts the jobs that Keepstep itself ends."""

from dataclasses import replace

import pytest

from keepstep.core.accounting.classify import Cause, classify
from keepstep.core.accounting.guarantee import Terms, report
from keepstep.core.actions import Persist
from keepstep.core.causes import EndCause
from keepstep.core.events import AgentJoined, AgentLost, ScriptFailed, StopRequested, WorkerSuspected
from keepstep.core.process_status import KEEPSTEP_EXITS
from keepstep.core.state.earlier_ledgers import EntryUpgrader
from keepstep.core.state.incident import REFUTED_NOTE, SUSPICION
from keepstep.tools.guarantee.view import as_text
from tests.unit.core import transparent_job
from tests.unit.core.accounting.test_causes import as_released
from tests.unit.core.accounting.test_guarantee import (
    BEGAN_S,
    DAY_S,
    history_of,
    killed_and_rebuilt,
    only,
    rolled_back,
    same_failure,
)
from tests.unit.core.cluster import cluster, stay_silent
from tests.unit.core.harness import report_failure, started, training

STUCK = "rank 1: worker 1 is considered failed (a kernel is stuck: its GPU has made no progress for 31 s)"


def refuted(job, incident=1, reason="it was busy"):
    job.past.append(
        Persist(kind="note", body={"about": REFUTED_NOTE, "incident": incident, "reason": reason})
    )
    return job


def suspected_and_rebuilt():
    job = training(spares=1)
    job.send(WorkerSuspected(worker=1, reason="hung"))
    job.advance_time(0.5)
    job.resume_all(6)
    return job


def rewritten(job, cause, reason="", **suspicion):
    """Return the record of the job's failure, as if a release had given up its victims for this reason."""
    [record] = history_of(job).failures
    facts = {"cause": cause, "reason": reason}
    victims = [{**as_released(victim), **facts, "status": None} for victim in record.victims]
    evidence = {SUSPICION: suspicion} if suspicion else {}
    incident = {**record.incident, **facts, "victims": victims, "evidence": evidence}
    return replace(record, refuted="", incident=EntryUpgrader().upgrade("incident_closed", incident))


def counts_against(found):
    return found.counted and found.supported and not found.resolved and found.cause is not Cause.SOFTWARE


def test_report_lists_needless_recoveries_without_credit():
    jobs = [killed_and_rebuilt(), refuted(suspected_and_rebuilt()), refuted(rolled_back())]
    found = report([history_of(job) for job in jobs], Terms(), 0, BEGAN_S + DAY_S, BEGAN_S + DAY_S)
    assert (found["total"]["resolved_supported"], found["total"]["supported_failures"]) == (1, 2)
    assert found["needless_recoveries"] == 2
    text = as_text({**found, "ledgers": []})
    assert "Needless recoveries: 2." in text
    assert text.count("needless: it was busy") == 2


def test_refutation_without_a_reason_still_counts():
    [record] = history_of(refuted(killed_and_rebuilt(), reason="")).failures
    assert record.refuted


def test_refuted_suspicion_that_cost_the_job_is_not_the_scripts_fault():
    assert counts_against(only(refuted(same_failure(-11))))


def test_needless_recovery_that_changed_the_state_counts():
    [record] = history_of(refuted(killed_and_rebuilt())).failures
    assert counts_against(classify(replace(record, incident={**record.incident, "bit_exact": False})))


def given_up(nodes):
    """Return a job of four replicas on the nodes a to d, which has replaced the ranks of these silent nodes."""
    job = cluster(dict.fromkeys("abcdefg", 1), world_size=4, shards="xxxx")
    stay_silent(job, nodes, 10)
    assert job.generation.number == 1
    return job


def after_return(job, nodes):
    job.advance_time(1)
    job.resume_all(6)
    for node in nodes:
        job.send(AgentJoined(node=node, slots=1, workers=("abcd".index(node),), peer=f"{node}:7"))
    return only(job)


@pytest.mark.parametrize(("status", "cause"), [(-9, Cause.HOST), (-7, Cause.HARDWARE)])
def test_crash_during_a_needless_recovery_is_a_resolved_failure(status, cause):
    job = given_up("b")
    job.die(2, status)
    found = after_return(job, "b")
    assert found.counted and found.resolved and not found.needless
    assert found.cause is cause and "rank 2" in found.because


@pytest.mark.parametrize(("returned", "is_needless"), [("b", False), ("c", False), ("bc", True)])
def test_return_of_one_node_does_not_excuse_the_loss_of_another(returned, is_needless):
    found = after_return(given_up("bc"), returned)
    assert bool(found.needless) == is_needless
    assert found.counted == found.resolved == (not is_needless)


@pytest.mark.parametrize(("rank", "status"), [(1, -9), *((2, status) for status in KEEPSTEP_EXITS)])
def test_needless_recovery_gets_no_credit_for_its_own_victims(rank, status):
    job = given_up("b")
    job.die(job.generation.ranks[rank], status)
    found = after_return(job, "b")
    assert found.needless and not found.resolved


def test_refutation_of_an_unknown_incident_changes_nothing():
    assert only(refuted(killed_and_rebuilt(), incident=7)).resolved


@pytest.mark.parametrize(
    ("nodes", "suspicion", "is_needless"),
    [("ab", {}, True), ("ab", {"timed_out": True}, False), ("abs", {}, False)],
)
def test_recovery_is_needless_if_the_same_processes_continue_in_time(nodes, suspicion, is_needless):
    job = cluster(dict.fromkeys(nodes, 1), world_size=2, shards="xx")
    job.send(AgentLost(node="b", reason="unreachable"))
    job.advance_time(3)
    job.send(AgentJoined(node="b", slots=1, workers=(1,), peer="b:7"))
    job.advance_time(10)
    job.resume_all(6)
    found = classify(rewritten(job, "node", **suspicion))
    assert bool(found.needless) == is_needless
    assert found.counted == found.resolved == (not is_needless)


@pytest.mark.parametrize(
    ("facts", "is_credited"),
    [
        ({"symptom": "inactive", "timed_out": False}, False),
        ({"reason": "is considered failed: no CPU, I/O or collective activity for 601.0 s"}, False),
        ({"symptom": "inactive", "timed_out": True}, True),
        ({"symptom": "stopped", "timed_out": False}, True),
        ({"symptom": "stalled", "timed_out": False}, True),
    ],
)
def test_inactive_rank_earns_credit_only_after_the_timeout_or_with_a_fault(facts, is_credited):
    record = rewritten(killed_and_rebuilt(), "suspicion", **facts)
    assert classify(record).counted == is_credited
    assert classify(record).cause is not Cause.HARDWARE
    assert classify(replace(record, kernel=["NVRM: Xid (PCI:0000:3b:00): 79"])).counted
    assert counts_against(classify(rewritten(rolled_back(), "suspicion", **facts)))


@pytest.mark.parametrize(
    ("symptom", "is_needless"), [("stopped", True), ("unreachable", True), ("stalled", False)]
)
def test_reconnection_is_needless_if_it_was_for_a_suspect_that_stayed(symptom, is_needless):
    job = training()
    report_failure(job, 0)
    job.advance_time(10)
    job.resume_all(6)
    found = classify(rewritten(job, "complaint", symptom=symptom))
    assert bool(found.needless) == is_needless
    assert found.counted != is_needless


def test_stalled_gpu_of_an_earlier_release_is_not_called_hardware():
    assert classify(rewritten(killed_and_rebuilt(), "hardware", STUCK)).cause is Cause.UNKNOWN


@pytest.mark.parametrize(
    ("cause", "reason"),
    [
        ("suspicion", "hung"),
        ("hardware", STUCK),
        ("hardware", "rank 1: worker 1 was declared lost: own-rule"),
    ],
)
def test_repeated_kills_by_keepstep_count(cause, reason):
    assert counts_against(classify(rewritten(same_failure(-11), cause, reason)))


@pytest.mark.parametrize("status", KEEPSTEP_EXITS)
def test_workers_that_keepstep_ends_count(status):
    assert counts_against(only(same_failure(status)))
    starting = transparent_job.launched()
    starting.die(0, status)
    assert counts_against(only(starting))


@pytest.mark.parametrize("start", [started, training])
@pytest.mark.parametrize(
    "event",
    [
        StopRequested(reason="the batch host n1 is lost", cause=EndCause.NODES_MISSING),
        StopRequested(reason="no node has joined within --join-timeout", cause=EndCause.NODES_MISSING),
        StopRequested(reason="no node is running, and srun exited with code 1", cause=EndCause.NODES_MISSING),
        StopRequested(refusal="the agent failed: KeyError", cause=EndCause.AGENT_FAILED),
        StopRequested(refusal="no checkpoint in saves can be loaded", cause=EndCause.CHECKPOINTS_UNLOADABLE),
        ScriptFailed(worker=0, summary="ProtectionError: no controller", traceback="", internal=True),
    ],
)
def test_job_that_keepstep_ends_counts(event, start):
    job = start()
    job.send(event)
    job.advance_time(600)
    assert counts_against(only(job))
