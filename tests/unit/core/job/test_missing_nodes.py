"""A missing node explains why a job without a recovery has failed."""

import pytest

from keepstep.core.accounting.classify import Cause
from keepstep.core.events import (
    AgentDisconnected,
    AgentJoined,
    AgentLost,
    HeartbeatMissed,
    ModeChosen,
    Progressed,
    ScriptEnded,
    ScriptFailed,
    SelfCheckFailed,
    WorkerIdle,
)
from keepstep.core.failure_reports import SCRIPT, STARTUP
from keepstep.core.job.machine import JobConfig, JobMachine
from tests.unit.core.accounting.test_guarantee import only
from tests.unit.core.cluster import gpu_cluster
from tests.unit.core.harness import Job, report_failure

RESET = "RuntimeError: [gloo/transport/tcp/pair.cc:537] Read error [10.9.0.2]:57030: Connection reset by peer"
TIMEOUT = "Timed out after 600 s in allreduce on the process group of ranks 0,1: not all ranks have arrived"
REMOTE = "DistBackendError: NCCL error: remote process exited or there was a network error"
DISCONNECTED = AgentDisconnected(node="b", reason="closed")
SILENT = HeartbeatMissed(node="b", silent_s=2.0)
LOST = AgentLost(node="b", reason="gone")


def launched(restarts=False, transparent=True):
    config = JobConfig(
        world_size=2,
        nodes=2,
        expects_init=False,
        transparent=transparent,
        default_restart_budget=not restarts,
    )
    job = Job(JobMachine(config))
    for node in "ab":
        job.send(AgentJoined(node=node, slots=1, peer=f"{node}:7"))
    return job


def plain(restarts):
    return launched(restarts, transparent=False)


def fallen_back(restarts):
    job = launched(restarts)
    job.send(SelfCheckFailed(worker=0, check=STARTUP, reason="an unknown backend"))
    return job


def in_setup(restarts=False):
    job = launched(restarts)
    for worker in range(2):
        job.send(ModeChosen(worker=worker, mode="transparent"))
        job.send(WorkerIdle(worker=worker, readiness="warm"))
    return job


def unprotected(restarts=False):
    job = in_setup(restarts)
    job.send(Progressed(worker=0, generation=0, step=5, published=5))
    job.send(SelfCheckFailed(worker=0, check=SCRIPT, reason="direct collectives"))
    return job


def failure(summary):
    return ScriptFailed(worker=0, summary=summary, traceback="", hardware=summary == REMOTE)


def fail(job, *events):
    for event in events:
        job.send(event)
    job.die(0, 1)
    job.advance_time(3600)


def assert_node_is_blamed(job):
    [incident] = job.persisted("incident_closed")
    assert incident["cause"] == "node"
    assert incident["victims"][0]["rank"] == 1
    found = only(job)
    assert found.cause is Cause.HOST
    assert found.counted and found.supported and not found.resolved


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("start", [unprotected, in_setup])
@pytest.mark.parametrize(
    "events",
    [
        (DISCONNECTED, failure(RESET)),
        (failure(RESET), DISCONNECTED),
        (failure(RESET), LOST),
        (SILENT, failure(TIMEOUT)),
        (DISCONNECTED, failure(REMOTE)),
        (DISCONNECTED, ScriptEnded(worker=0)),
    ],
    ids=["before", "after", "lost", "timeout", "nccl", "hydra"],
)
def test_missing_node_explains_a_peers_error(events, start, restarts):
    job = start(restarts)
    fail(job, *events)
    if restarts:  # the incident lasts until the job has waited for a new node
        job.send(LOST)
        job.advance_time(3600)
    assert_node_is_blamed(job)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("start", [plain, fallen_back, launched])
@pytest.mark.parametrize("event", [DISCONNECTED, SILENT, LOST], ids=["disconnected", "silent", "lost"])
def test_missing_node_explains_an_exit_in_a_job_without_a_mode(event, start, restarts):
    job = start(restarts)
    job.send(event)
    job.die(0, 1)
    assert_node_is_blamed(job)
    assert bool(job.persisted("end")) != restarts
    assert only(job).at_most and only(job).wasted_gpu_s > 0


def test_missing_node_explains_a_failure_report_in_the_setup():
    job = in_setup()
    job.send(DISCONNECTED)
    report_failure(job, 0)
    job.advance_time(3600)
    assert_node_is_blamed(job)


@pytest.mark.parametrize(
    "summary", ["ValueError: x", "ConnectionResetError: [Errno 104] Connection reset by peer"]
)
def test_missing_node_does_not_excuse_the_scripts_own_error(summary):
    job = unprotected()
    fail(job, DISCONNECTED, failure(summary))
    assert not job.persisted("incident")
    assert not only(job).supported


@pytest.mark.parametrize("summary", [RESET, TIMEOUT])
def test_unexplained_peer_error_is_not_blamed_on_the_script(summary):
    job = unprotected()
    fail(job, failure(summary))
    assert only(job).cause is Cause.UNKNOWN
    assert only(job).supported


def test_gpu_is_not_avoided_for_its_peers_exit():
    job = gpu_cluster({"s": 8})
    job.send(failure(REMOTE))
    job.advance_time(1)
    assert not job.machine.state.node_groups.avoids(("a", 0), job.now_s)


def test_silent_node_explains_an_unprotected_jobs_failure_report():
    job = unprotected()
    job.send(SILENT)
    report_failure(job, 0)
    job.advance_time(3600)
    assert_node_is_blamed(job)
