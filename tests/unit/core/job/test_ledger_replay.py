"""Restoring a `JobMachine` from the ledger after a controller restart."""

from __future__ import annotations

import pytest

from keepstep.core.actions import (
    Announce,
    EndJob,
    KillWorker,
    Persist,
    StartWorker,
)
from keepstep.core.events import (
    AgentJoined,
    AgentLost,
    FailureReported,
    Progressed,
    Resumed,
    UsageRejected,
    WorkerFinished,
    WorkerIdle,
    WorkerSuspected,
)
from keepstep.core.job.machine import JobConfig, JobMachine
from tests.unit.core.harness import Job, of, report_plan, started, training
from tests.unit.core.job.failures.test_node_failure import cluster


def successor(job: Job, *living: int, **shift: float) -> Job:
    """Return a restarted controller that the agent has rejoined with the workers in `living`."""
    machine = JobMachine.resume(job.machine.config, of(Persist, job.past), **shift)
    later = Job(machine)
    later.now_s = job.now_s + 1.0 + shift.get("clock_shift_s", 0.0)
    later.send(AgentJoined(node="here", slots=4, workers=living))
    return later


def test_restarted_controller_announces_the_newest_generation() -> None:
    job = training()
    job.die(1)
    job.advance_time(0.02)
    again = Job(JobMachine.resume(job.machine.config, [a for a in job.past if isinstance(a, Persist)]))
    [announce] = of(Announce, again.send(AgentJoined(node="here", slots=4, workers=(0, 2, 3))))
    assert announce.generation == job.generation
    again.die(0)
    again.advance_time(0.02)
    assert of(StartWorker, again.past)[0].worker == 4, "worker numbers are never reused"
    assert of(KillWorker, again.past) == [], "setup is over, so the other ranks keep running"


def test_restarted_controller_replaces_a_worker_that_died_meanwhile() -> None:
    job = training()
    again = Job(JobMachine.resume(job.machine.config, [a for a in job.past if isinstance(a, Persist)]))
    again.send(AgentJoined(node="here", slots=4, workers=(0, 2, 3)))
    again.send(WorkerIdle(worker=3, readiness="hot"))
    again.advance_time(0.02)
    assert again.generation.ranks == (0, 3, 2)


def test_persisted_end_is_executed_after_a_restart() -> None:
    job = started()
    job.send(UsageRejected(worker=1, message="no"))
    again = Job(JobMachine.resume(job.machine.config, [a for a in job.past if isinstance(a, Persist)]))
    assert of(EndJob, again.send(AgentJoined(node="here", slots=4)))[0].exit_code == 2


def test_node_is_lost_if_its_agent_does_not_rejoin() -> None:
    job = Job(JobMachine(JobConfig(world_size=2, spares=1)))
    job.send(AgentJoined(node="a", slots=1))
    job.send(AgentJoined(node="b", slots=2))
    for worker in range(3):
        job.send(WorkerIdle(worker=worker, readiness="warm"))
    job.send(Progressed(worker=0, generation=0, step=5, published=5))
    again = Job(JobMachine.resume(job.machine.config, [a for a in job.past if isinstance(a, Persist)]))
    again.send(AgentJoined(node="b", slots=1, workers=(1, 2)))
    again.send(WorkerIdle(worker=2, readiness="warm"))
    again.advance_time(1800)
    assert again.generation.ranks == (0, 1), "its rank may be alive, and has no known copy"
    again.advance_time(6)
    assert (
        again.generation.ranks == (2, 1) and "its agent did not reconnect within 1800 s" in again.log_text()
    )


def test_job_that_finished_during_the_outage_exits_with_zero() -> None:
    job = training(spares=0)
    again = Job(JobMachine.resume(job.machine.config, [a for a in job.past if isinstance(a, Persist)]))
    exited, finished = {0: 0, 1: 0, 2: 0}, (0, 1, 2)
    again.send(AgentJoined(node="here", slots=3, exited=exited, finished=finished))
    assert of(EndJob, again.past)[0].exit_code == 0


@pytest.mark.parametrize("first_report", ["death", "complaint"])
def test_incident_duration_includes_the_controller_outage(first_report: str) -> None:
    """Training stalls for ten seconds without a controller, and the recovery takes another half second."""
    job = training()
    again = Job(JobMachine.resume(job.machine.config, of(Persist, job.past)))
    again.now_s = job.now_s + 10
    failure_report = FailureReported(
        worker=0, generation=0, reason="connection closed", step=5, published=5, first_evidence_s=job.now_s
    )
    back = AgentJoined(node="here", slots=4, workers=(0, 2, 3), exited={1: -9})
    for event in (back, failure_report) if first_report == "death" else (failure_report, back):
        again.send(event)
    again.send(WorkerIdle(worker=3, readiness="hot"))
    again.advance_time(0.5)
    again.resume_all(step=6)
    [closed] = again.persisted("incident_closed")
    assert closed["total_s"] == pytest.approx(10.5, abs=0.1)
    assert closed["phases_s"]["detect"] == pytest.approx(10, abs=0.1)


def test_status_shows_pids_after_a_restart() -> None:
    job = training(spares=0)
    again = Job(JobMachine.resume(job.machine.config, of(Persist, job.past)))
    again.send(AgentJoined(node="here", slots=3, workers=(0, 1, 2), pids={0: 100, 1: 101, 2: 102}))
    assert [row["pid"] for row in again.machine.snapshot()["ranks"]] == [100, 101, 102]


def test_exit_status_is_recorded_when_a_lost_node_rejoins() -> None:
    job = cluster({"a": 2, "b": 1}, world_size=3)
    away = job.generation.ranks[-1]
    for worker in job.generation.ranks[:-1]:
        job.send(WorkerFinished(worker=worker, step=10, generation=0))
        job.die(worker, 0)
    job.send(AgentLost(node="b", reason="silence"))
    job.send(AgentJoined(node="b", slots=2, exited={away: 0}, finished=(away,)))
    job.advance_time(60.0)
    assert of(EndJob, job.past)[0].exit_code == 0, job.log_text()


# ---- open incidents ------------------------------------------------------------------------------


def test_open_incident_is_restored_and_closed() -> None:
    job = training()
    job.die(1)
    job.advance_time(0.02)
    assert job.generation.number == 1 and not job.persisted("incident_closed")
    later = successor(job, 0, 2, 3)
    assert "continuing with incident 1: rank 1: worker 1 was killed by SIGKILL" in later.log_text()
    assert later.machine.snapshot()["state"] == "recovering"
    report_plan(later, 0, 5, recomputed=1)
    later.resume_all(6)
    [closed] = later.persisted("incident_closed")
    assert (closed["number"], closed["cause"], closed["resolution"]) == (1, "death", "rebuilt")
    assert closed["replacements"] == {"1": 3} and closed["steps_recomputed"] == 1
    assert 1.0 < closed["total_s"] < 1.2, "the time without a controller counts"
    assert sum(closed["phases_s"].values()) == pytest.approx(closed["total_s"])


def test_incident_duration_is_corrected_for_clock_shift() -> None:
    job = training()
    job.die(1)
    job.advance_time(0.02)
    later = successor(job, 0, 2, 3, clock_shift_s=-50.0)
    later.resume_all(6)
    assert 1.0 < later.persisted("incident_closed")[0]["total_s"] < 1.2


def test_persisted_death_is_recovered_after_a_restart() -> None:
    job = training()
    job.die(1)
    assert job.generation.number == 0 and len(job.persisted("incident")) == 1
    later = successor(job, 0, 2, 3)
    later.send(WorkerIdle(worker=3, readiness="hot"))
    later.advance_time(0.02)
    assert later.generation.ranks == (0, 3, 2)
    later.resume_all(6)
    [closed] = later.persisted("incident_closed")
    assert (closed["number"], closed["resolution"]) == (1, "rebuilt") and not later.persisted("incident")
    [victim] = closed["victims"]
    assert "killed by SIGKILL" in victim["reason"], "the original reason is kept"


def test_suspect_is_replaced_when_reported_again_after_a_restart() -> None:
    job = training()
    job.send(WorkerSuspected(worker=1, reason="stopped for 1 s"))
    later = successor(job, 0, 1, 2, 3)
    later.send(WorkerIdle(worker=3, readiness="hot"))
    for worker in (0, 1, 2):  # resent reports that predate the failure
        later.send(Resumed(worker=worker, generation=0, step=1))
    assert not later.persisted("incident_closed")
    later.send(WorkerSuspected(worker=1, reason="stopped for 3 s"))
    later.advance_time(0.02)
    later.resume_all(6)
    [closed] = later.persisted("incident_closed")
    assert (closed["number"], closed["cause"], closed["resolution"]) == (1, "suspicion", "rebuilt")


@pytest.mark.parametrize(("generation", "resolution"), [(0, "unresolved"), (1, "rebuilt")])
def test_published_steps_close_an_incident_without_resume_reports(generation: int, resolution: str) -> None:
    job = training()
    if generation:
        job.die(1)
        job.advance_time(0.02)
    else:
        job.send(WorkerSuspected(worker=1, reason="stopped for 1 s"))
    later = successor(job, *(0, 2, 3) if generation else (0, 1, 2, 3))
    for published in (6, 7, 8):
        assert not later.persisted("incident_closed")
        step = published + 1
        later.send(Progressed(worker=0, generation=generation, step=step, published=published), after_s=5.0)
    [closed] = later.persisted("incident_closed")
    assert closed["resolution"] == resolution
    assert later.machine.snapshot()["state"] == "running"


def test_interrupted_job_restart_keeps_its_resolution() -> None:
    job = started()
    job.die(1)
    job.advance_time(0.02)
    later = successor(job, 0, 2, 3)
    for worker in (0, 2, 3):
        later.die(worker)
    for start in of(StartWorker, [*later.past, *later.advance_time(0.1)]):
        later.send(WorkerIdle(worker=start.worker, readiness="warm"))
    later.resume_all(1)
    assert [body["resolution"] for body in later.persisted("incident_closed")] == ["restarted_in_setup"]


def test_resent_recovery_plan_loses_no_later_steps() -> None:
    job = training(published=20)
    job.die(1)
    job.advance_time(0.02)
    later = successor(job, 0, 2, 3)
    later.send(Progressed(worker=0, generation=1, step=26, published=25))
    for worker in (0, 2, 3):
        report_plan(later, worker, 21)
    later.resume_all(26)
    [closed] = later.persisted("incident_closed")
    assert closed["steps_lost"] == 0 and "committed steps are lost" not in later.log_text()


def test_rollback_is_reported_after_a_restart() -> None:
    job = training(published=20)
    job.die(1)
    job.advance_time(0.02)
    later = successor(job, 0, 2, 3)
    for worker in (0, 2, 3):
        report_plan(later, worker, 15)
    later.resume_all(16)
    [closed] = later.persisted("incident_closed")
    assert closed["steps_lost"] == 5
    assert later.log_text().count("rolls back from step 20 to 15") == 1


def test_failure_report_is_held_until_agents_have_rejoined() -> None:
    job = cluster({"a": 2, "b": 1}, world_size=2, shards="xx")
    later = Job(JobMachine.resume(job.machine.config, of(Persist, job.past)))
    later.send(AgentJoined(node="b", slots=1, workers=(2,), peer="b:7"))
    later.send(WorkerIdle(worker=2, readiness="hot"))
    later.send(FailureReported(worker=0, generation=0, reason="connection reset"))
    later.advance_time(1.0)
    assert later.generation.number == 0, "its agent will report the death"
    later.send(AgentJoined(node="a", slots=2, workers=(0,), peer="a:7"))
    later.advance_time(0.02)
    assert later.generation.ranks == (0, 2)


@pytest.mark.parametrize("returned", [False, True])
def test_restarted_controller_does_not_wait_for_a_node_that_was_lost(returned: bool) -> None:
    job = Job(JobMachine(JobConfig(world_size=2, spares=1)))
    job.send(AgentJoined(node="a", slots=1))
    job.send(AgentJoined(node="b", slots=2))
    for worker in range(3):
        job.send(WorkerIdle(worker=worker, readiness="warm"))
    job.send(Progressed(worker=0, generation=0, step=5, published=5))
    job.send(AgentLost(node="a", reason="its power failed"))
    job.advance_time(0.02)
    assert job.generation.ranks == (2, 1)
    if returned:
        job.send(AgentJoined(node="a", slots=1))
    again = Job(JobMachine.resume(job.machine.config, of(Persist, job.past)))
    again.send(AgentJoined(node="b", slots=2, workers=(1, 2)))
    assert again.machine.away() == ({"a"} if returned else set())
