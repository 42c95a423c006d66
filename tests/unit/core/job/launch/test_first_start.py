"""Ranks assigned at the first start, and jobs whose script never calls keepstep.init()."""

from __future__ import annotations

import pytest

from keepstep.client.views.status import progress_line, summary_lines
from keepstep.core.actions import Announce, EndJob, KillWorker, Persist, StartWorker
from keepstep.core.events import AgentJoined, WorkerExited, WorkerIdle
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.core.launch import BEFORE_INIT
from keepstep.ledger.incidents import IncidentIndex
from keepstep.ledger.status import live_status
from tests.unit.core.harness import Job, of


def launched(*, expects_init: bool) -> Job:
    job = Job(
        JobMachine(JobConfig(world_size=2, spares=2, expects_init=expects_init, default_restart_budget=True))
    )
    job.send(AgentJoined(node="here", slots=4, peer="[::1]:7"))
    return job


def test_spares_of_an_unknown_script_start_when_a_rank_calls_init() -> None:
    job = launched(expects_init=False)
    assert [(one.rank, one.master_addr) for one in of(StartWorker, job.past)] == [(0, "::1"), (1, "::1")]
    job.advance_time(86_400)
    assert job.log_text().count("keepstep.init()") == 1 and not job.machine.snapshot()["protection"]["on"]
    started = of(StartWorker, job.send(WorkerIdle(worker=0, readiness="warm")))
    assert [one.rank for one in started] == [None, None]


def test_spares_waiting_before_init_never_displace_running_ranks() -> None:
    job = launched(expects_init=True)
    for spare in (2, 3):
        job.send(WorkerIdle(worker=spare, readiness=BEFORE_INIT))
    job.advance_time(3600)
    assert job.log_text().count("runs unprotected") == 1
    job.die(0, status=0)
    [end] = of(EndJob, job.die(1, status=0))
    assert end.exit_code == 0 and not of(Announce, job.past) and len(of(StartWorker, job.past)) == 4


def test_slow_imports_are_shown_as_starting_until_the_notice() -> None:
    job = Job(JobMachine(JobConfig(world_size=2, transparent=True, expects_init=False)))
    job.send(AgentJoined(node="here", slots=2))

    def shown() -> list[str]:
        status = live_status(job.machine.snapshot(), IncidentIndex(), mode="run", started_s=0.0)
        return [progress_line(status).partition(":")[0], summary_lines(status)[0].partition(":")[0]]

    job.advance_time(200)
    assert shown() == ["starting", "starting"] and "unprotected" not in job.log_text()
    job.advance_time(200)
    assert shown() == ["protection off", "protection off"] and "runs unprotected" in job.log_text()


@pytest.mark.parametrize("expects_init", [True, False])
@pytest.mark.parametrize(("machine_error", "by"), [("", "script"), ("Input/output error", "exit")])
def test_early_exit_is_not_blamed_on_the_script_after_a_disk_error(
    expects_init: bool, machine_error: str, by: str
) -> None:
    config = JobConfig(
        world_size=1, expects_init=expects_init, transparent=not expects_init, default_restart_budget=True
    )
    job = Job(JobMachine(config))
    job.send(AgentJoined(node="here", slots=1))
    job.send(WorkerExited(worker=0, status=1, machine_error=machine_error))
    [end] = job.persisted("end")
    assert end["by"] == by


def test_a_killed_unprotected_rank_fails_the_job() -> None:
    [end] = of(EndJob, launched(expects_init=False).die(1))
    assert end.exit_code == 137


def test_ranks_survive_a_controller_restart_and_a_displaced_worker_is_killed() -> None:
    first = launched(expects_init=True)
    job = Job(JobMachine.resume(first.machine.config, of(Persist, first.past)))
    job.send(AgentJoined(node="here", slots=4, workers=(0, 1, 2, 3)))
    for worker in (1, 2):
        job.send(WorkerIdle(worker=worker, readiness="warm"))
    job.advance_time(11)
    assert job.generation.ranks == (2, 1)
    assert [kill.worker for kill in of(KillWorker, job.past)] == [0]
