"""A job that never reaches a commit point: its status, and what its failures claim."""

from __future__ import annotations

import pytest

from keepstep.core.accounting.classify import classify
from keepstep.core.accounting.job_history import _Reader
from keepstep.core.actions import EndJob, KillWorker, Persist
from keepstep.core.events import AgentJoined, BackwardPassesCounted, ModeChosen, Progressed, WorkerIdle
from keepstep.core.job.machine import JobMachine
from keepstep.core.job.protection.first_commit import NOTICE_AFTER_S
from keepstep.core.launch import MODEL_AWARE, TRANSPARENT
from keepstep.core.state.launch import STEPS_UNKNOWN
from tests.unit.core.harness import Job, of, started


def in_setup(**config) -> Job:
    job = started(world_size=2, spares=0, transparent=True, **config)
    job.send(ModeChosen(worker=0, mode=TRANSPARENT))
    return job


def protection(job: Job) -> dict:
    return job.machine.snapshot()["protection"]


def count_passes(job: Job) -> None:
    for worker in job.generation.ranks:
        job.send(BackwardPassesCounted(worker=worker, passes=300))


def wait(job: Job) -> None:
    job.advance_time(NOTICE_AFTER_S + 1)


def restart(job: Job) -> None:
    first, second = job.generation.ranks
    job.die(first)
    job.advance_time(1)
    job.die(second)
    for worker in job.machine.state.members.starting():
        job.send(WorkerIdle(worker=worker.number, readiness="warm"))


def failures(job: Job) -> list:
    """Classify the job's failures, with one ledger entry in each second."""
    reader = _Reader()
    for number, entry in enumerate(of(Persist, job.past), 1):
        reader.take(number, float(number), entry.kind, entry.body)
    return [classify(record) for record in reader.history.failures]


@pytest.mark.parametrize(("run", "span"), [(count_passes, "300 backward passes"), (wait, "5 minutes")])
def test_job_without_a_commit_point_is_reported_once(run, span):
    job = in_setup()
    job.advance_time(NOTICE_AFTER_S - 1)
    assert protection(job)["starting"]
    run(job)
    wait(job)
    status = protection(job)
    assert not status["on"] and not status["starting"] and span in status["reason"]
    assert job.log_text().count("protection off") == 1


@pytest.mark.parametrize("run", [count_passes, wait])
def test_slow_start_is_protected_once_it_commits_even_if_protection_is_required(run):
    job = in_setup(require_protection=True)
    run(job)
    assert "a long setup or first step needs no action" in job.log_text()
    job.send(Progressed(worker=0, generation=0, step=1, published=0))
    assert protection(job)["on"] and "protection begins" in job.log_text()
    count_passes(job)  # agents resend it after a reconnect
    wait(job)
    assert protection(job)["on"] and not of(KillWorker, job.past) and not of(EndJob, job.past)


def test_model_aware_job_is_reported_until_its_first_step():
    job = started()
    job.send(ModeChosen(worker=0, mode=MODEL_AWARE))
    wait(job)
    assert not protection(job)["on"] and "run.steps()" in protection(job)["reason"]
    job.send(Progressed(worker=0, generation=0, step=1, published=0))
    assert protection(job)["on"]


def test_report_survives_the_controller():
    job = in_setup()
    wait(job)
    later = Job(JobMachine.resume(job.machine.config, of(Persist, job.past)))
    later.send(AgentJoined(node="here", slots=2, workers=(0, 1)))
    assert protection(later) == protection(job)


@pytest.mark.parametrize("is_reported", [False, True])
def test_failure_loses_an_unknown_number_of_steps(is_reported):
    job = in_setup(default_restart_budget=True)
    if is_reported:
        count_passes(job)
    job.die(1)
    job.advance_time(1)
    [incident] = job.persisted("incident_closed")
    [failure] = failures(job)
    assert incident["evidence"][STEPS_UNKNOWN] and failure.at_most and not failure.resolved
    assert ("torch.optim" in of(EndJob, job.past)[0].reason) == is_reported


def test_end_without_an_incident_loses_an_unknown_number_of_steps():
    job = in_setup()
    count_passes(job)
    job.machine.state.end(1, "the script failed", job.now_s, by="script")
    job.past += job.machine.state.actions
    [failure] = failures(job)
    assert failure.at_most and failure.wasted_gpu_s > 0


@pytest.mark.parametrize("run", [count_passes, wait])
def test_each_restart_is_a_rollback_of_unknown_size(run):
    job = in_setup(max_restarts=3)
    for _ in range(2):
        restart(job)
        run(job)
        assert job.machine.snapshot()["incident"] is None
    assert [(failure.outcome, failure.at_most) for failure in failures(job)] == [("rollback", True)] * 2


def test_restart_in_a_long_setup_has_lost_no_step_if_the_job_then_commits():
    job = in_setup(max_restarts=3)
    wait(job)
    restart(job)
    assert job.machine.snapshot()["incident"]["evidence"][STEPS_UNKNOWN]
    job.resume_all(1)
    [incident] = job.persisted("incident_closed")
    assert incident["resolution"] == "restarted_in_setup" and not incident["evidence"][STEPS_UNKNOWN]


def test_job_that_has_committed_before_its_restart_is_not_reported():
    job = in_setup(max_restarts=3)
    job.send(Progressed(worker=0, generation=0, step=1, published=0))
    restart(job)
    wait(job)
    assert "protection off" not in job.log_text() and not job.persisted("incident_closed")
