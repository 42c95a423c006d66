"""Causes come from a ledger's fields, and from its sentences only if an earlier release has written them."""

import json
from dataclasses import replace

import pytest

from keepstep.core.accounting.classify import Cause, classify
from keepstep.core.accounting.job_history import read_history
from keepstep.core.actions import Persist, Prepare, ServeMigration
from keepstep.core.causes import EndCause
from keepstep.core.events import (
    AgentJoined,
    FailureReported,
    MigrationRequested,
    MigrationSourceReady,
    Progressed,
    ScriptFailed,
    SignalSeen,
    StopRequested,
    UsageRejected,
    WorkerIdle,
    WorkerSuspected,
)
from keepstep.core.job.checkpointing.last_save import give_up
from keepstep.core.job.machine import JobMachine
from keepstep.core.state.earlier_ledgers import EntryUpgrader
from keepstep.core.state.scheduling.migrations import POLICY
from tests.unit.core import checkpointing_job
from tests.unit.core.accounting.test_guarantee import killed_and_rebuilt, lines_of, only
from tests.unit.core.cluster import cluster
from tests.unit.core.harness import Job, of, started, training
from tests.unit.core.job.scheduling.test_migration import ready, vote

REBUILD = SignalSeen(node="n1", source="kernel", kind="xid", severity="critical", slot=0, code=48)
MIGRATE = replace(REBUILD, code=64)
DRAIN = SignalSeen(node="n1", source="report", kind="nhc", severity="critical", detail="12 ECC errors")
ALERT = replace(REBUILD, node="n0", severity="warn", code=13)


def edited(job, edit):
    """Pass each object in the job's stored ledger through `edit`."""
    job.past = [
        Persist(kind=entry.kind, body=json.loads(json.dumps(entry.body), object_hook=edit))
        for entry in of(Persist, job.past)
    ]
    return job


def reword(fields):
    return {**fields, "reason": "other words"} if "reason" in fields else fields


def as_released(fields):
    added = {"decision", "killed_by", "save_failed", *(["cause"] if "exit_code" in fields else [])}
    return {key: value for key, value in fields.items() if key not in added}


def signaled(*signals, **config):
    job = cluster({"n0": 1, "n1": 1, "n2": 1}, world_size=2, shards="xx", **config)
    for signal in signals:
        job.send(signal)
    return job


def recovered(job):
    job.advance_time(0.5)
    for serve in of(ServeMigration, job.past):
        event = MigrationSourceReady(worker=serve.worker, target=serve.target, address="x:1")
        ready(job, *of(Prepare, job.send(event)))
    for worker in job.generation.members:
        vote(job, worker)
    job.resume_all(7)
    return job


def with_new_controller(job):
    entries = of(Persist, job.past)
    later = Job(JobMachine.resume(job.machine.config, entries))
    later.past += entries
    for worker in job.machine.state.members.alive():
        alive = (worker.number,) if worker.active else ()
        later.send(AgentJoined(node=worker.node, slots=1, peer=f"{worker.node}:7", workers=alive))
    later.send(WorkerIdle(worker=2, readiness="warm"))
    later.send(Progressed(worker=0, generation=later.generation.number, step=6, published=6))
    return later


def ended(job, event):
    job.send(event)
    job.advance_time(3600)
    return job


def stopped(reason, cause=None):
    return ended(training(), StopRequested(reason=reason, cause=cause))


def saved_at_time_limit():
    job = checkpointing_job.training()
    job.send(StopRequested(reason="the time limit is near", cause=EndCause.TIME_LIMIT))
    job.save(11)
    job.advance_time(600)
    return job


def summary(job):
    found = only(job)
    return found.cause, found.confidence, found.counted


FAULT = (Cause.HARDWARE, "high", True)
OWN_FAILURE = (Cause.UNKNOWN, "low", True)
SCHEDULED = (Cause.SCHEDULER, "high", False)
REQUESTED = (Cause.OPERATOR, "high", False)
AGENT_FAILED = StopRequested(refusal="the agent failed: KeyError", cause=EndCause.AGENT_FAILED)
DAMAGED = checkpointing_job.stored(5, problem="damaged")
JOBS = {
    "rebuild": (lambda: recovered(signaled(REBUILD, ALERT)), FAULT),
    "migration": (lambda: recovered(signaled(MIGRATE, ALERT)), FAULT),
    "whole node": (lambda: recovered(signaled(MIGRATE, ALERT, replace_unit="node")), FAULT),
    "drain": (lambda: recovered(signaled(DRAIN, ALERT)), FAULT),
    "out of memory": (lambda: killed_and_rebuilt(oom_killed=True), (Cause.HOST, "medium", True)),
    "time limit": (saved_at_time_limit, SCHEDULED),
    "preemption": (lambda: stopped("the job is preempted", EndCause.PREEMPTED), SCHEDULED),
    "batch host": (lambda: stopped("the batch host n1 is lost", EndCause.NODES_MISSING), OWN_FAILURE),
    "no node runs": (lambda: stopped("no node is running, and", EndCause.NODES_MISSING), OWN_FAILURE),
    "no node joins": (lambda: stopped("no node has joined within", EndCause.NODES_MISSING), OWN_FAILURE),
    "failed save": (lambda: ended(checkpointing_job.training(), StopRequested()), OWN_FAILURE),
    "agent": (lambda: ended(started(), AGENT_FAILED), OWN_FAILURE),
    "checkpoints": (lambda: checkpointing_job.CheckpointingJob().find(DAMAGED), OWN_FAILURE),
}


@pytest.mark.parametrize("edit", [reword, as_released])
@pytest.mark.parametrize("name", JOBS)
def test_cause_follows_from_the_fields_or_from_a_releases_sentences(name, edit):
    run, expected = JOBS[name]
    assert summary(edited(run(), edit)) == expected


@pytest.mark.parametrize(
    "text", ["the time limit is near", "no node is running", "the last step could not be saved"]
)
def test_reason_of_a_stop_request_does_not_set_the_cause(text):
    assert summary(stopped(text)) == REQUESTED


def test_usage_error_cannot_imitate_a_failed_agent():
    job = ended(started(), UsageRejected(worker=0, message=AGENT_FAILED.refusal))
    assert only(job).cause is Cause.SOFTWARE


def test_exception_cannot_imitate_a_stalled_gpu():
    job = training()
    text = "CUDA error: it is considered failed (a kernel is stuck"
    job.send(ScriptFailed(worker=1, summary=text, traceback="", hardware=True))
    assert only(job).cause is Cause.HARDWARE


def test_repeated_exception_cannot_imitate_kills_by_the_policy():
    job = training(spares=3)
    for _ in range(3):
        text = "CUDA error: a sample was declared lost: 7"
        job.send(ScriptFailed(worker=job.generation.ranks[1], summary=text, traceback="", hardware=True))
        job.advance_time(0.5)
    assert only(job).cause is Cause.SOFTWARE


def test_hang_that_outlasts_the_timeout_counts_also_after_a_failure_report():
    job = training(spares=1, hang_timeout_s=5)
    job.send(FailureReported(worker=0, generation=0, reason="timed out"))
    reason = "no CPU, I/O or collective activity"
    job.send(WorkerSuspected(worker=1, reason=reason, first_evidence_s=job.now_s - 6))
    assert only(recovered(job)).counted


def test_request_cannot_imitate_a_decision():
    job = signaled(ALERT)
    [decision] = [note for note in job.persisted("note") if note["about"] == "policy"]
    job.send(MigrationRequested(rank=1, reason=decision["reason"], by=POLICY))
    [failure] = read_history(lines_of(recovered(job)), 0.0).failures
    assert not failure.health
    assert not classify(failure).counted


@pytest.mark.parametrize("edit", [reword, as_released])
@pytest.mark.parametrize("signal", [REBUILD, MIGRATE, DRAIN], ids=["rebuild", "migration", "drain"])
def test_new_controller_keeps_the_decision_behind_an_incident(signal, edit):
    earlier = edited(signaled(signal), edit)
    if signal is DRAIN:  # the controller was lost before it began the drain's migration
        earlier.past = [entry for entry in earlier.past if entry.body.get("about") != "move"]
    job = with_new_controller(earlier)
    job.send(ALERT)
    assert [note.get("decision", 1) for note in job.persisted("note") if note["about"] == "policy"] == [1, 2]
    assert summary(recovered(job)) == FAULT


def test_new_controller_keeps_the_cause_of_an_end_that_awaits_its_save():
    job = checkpointing_job.training()
    job.state.actions = job.past
    give_up(job.state, 75, "an outage", job.now_s, cause=EndCause.STORAGE_FAILED)
    later = Job(JobMachine.resume(job.machine.config, edited(job, reword).past))
    ended(later, AgentJoined(node="node0", slots=2, workers=(0, 1)))
    assert later.persisted("end")[0]["cause"] == "storage_failed"


def test_victim_in_a_releases_note_is_upgraded():
    victim = {"cause": "death", "reason": "was killed by SIGKILL (the kernel ran out of memory)"}
    note = EntryUpgrader().upgrade("note", {"about": "incident_item", "key": "victims", "item": victim})
    assert note["item"]["killed_by"] == "oom_killer"
