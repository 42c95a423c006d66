"""Machines are preempted when a rank has nowhere to run, and returned afterwards."""

from __future__ import annotations

from keepstep.core.actions import (
    Announce,
    FindPreemptible,
    Persist,
    PreemptMachine,
    ReturnMachine,
    StartWorker,
)
from keepstep.core.events import (
    AgentJoined,
    AgentLost,
    MachinePreempted,
    MachineReturned,
    MigrationRequested,
    PreemptibleFound,
    WorkerIdle,
)
from keepstep.core.job.machine import JobMachine
from keepstep.core.job.scheduling.preemption import JOIN_LIMIT_S, RETRY_S
from tests.unit.core.harness import Job, of, training
from tests.unit.core.job.failures.test_node_failure import cluster

SPARE = {"keepstep": "spare"}


def job_without_capacity(**config) -> Job:
    """Return a two-node job that has lost one node and has no spare or free slot."""
    job = cluster({"a": 1, "b": 1}, world_size=2, shards="xx", can_preempt=True, **config)
    job.send(AgentLost(node="b", reason="gone"))
    job.advance_time(0.05)
    return job


def found(job: Job) -> list:
    return job.send(PreemptibleFound(number=1, job="17", machine="n5"))


def test_vacant_rank_preempts_one_machine_and_runs_there() -> None:
    job = job_without_capacity()
    assert of(FindPreemptible, job.past) == [FindPreemptible(number=1)]
    assert not of(FindPreemptible, job.advance_time(20.0)), "one at a time"
    sent = found(job)
    assert of(PreemptMachine, sent) == [
        PreemptMachine(number=1, machine="n5", lent_job="17", node="borrowed-1")
    ]
    [note] = [body for body in job.persisted("note") if body.get("stage") == "taking"]
    assert (note["lent_job"], note["machine"]) == ("17", "n5"), "the step is persisted"
    job.send(MachinePreempted(number=1, agent_job="18", seconds=0.2))
    [start] = of(StartWorker, job.send(AgentJoined(node="borrowed-1", slots=1, labels=SPARE)))
    assert start.node == "borrowed-1"
    [announced] = of(Announce, job.send(WorkerIdle(worker=start.worker, readiness="warm")))
    assert announced.generation.ranks == (0, start.worker)
    [back] = of(ReturnMachine, job.send(AgentLost(node="borrowed-1", reason="scancel")))
    assert back == ReturnMachine(number=1, lent_job="17", agent_job="18")
    job.send(MachineReturned(number=1))
    assert "returned n5: job 17 may run again" in job.log_text()


def test_held_machines_are_listed_for_return() -> None:
    job = job_without_capacity()
    assert not job.machine.machines_to_return()
    found(job)
    job.send(MachinePreempted(number=1, agent_job="18"))
    job.send(AgentJoined(node="borrowed-1", slots=1, labels=SPARE))
    assert job.machine.machines_to_return() == [ReturnMachine(number=1, lent_job="17", agent_job="18")]


def test_idle_machine_is_acquired_without_requeuing_a_job() -> None:
    job = job_without_capacity()
    [take] = of(PreemptMachine, job.send(PreemptibleFound(number=1, machine="n5")))
    assert (take.machine, take.lent_job) == ("n5", "") and "acquiring the idle machine n5" in job.log_text()
    [back] = of(
        ReturnMachine, job.send(MachinePreempted(number=1, agent_job="18", detail="another job took it"))
    )
    assert (back.lent_job, back.agent_job) == ("", "18")
    job.send(MachineReturned(number=1))
    assert job.log_text().endswith("returned n5")


def test_failed_search_is_retried_later() -> None:
    job = job_without_capacity()
    job.send(PreemptibleFound(number=1, detail="no job is there"))
    assert "no machine can be preempted: no job is there" in job.log_text()
    assert not of(FindPreemptible, job.advance_time(RETRY_S - 1))
    assert of(FindPreemptible, job.advance_time(2)) == [FindPreemptible(number=2)]


def test_machine_is_returned_if_preemption_fails_or_its_agent_never_joins() -> None:
    job = job_without_capacity()
    found(job)
    assert of(ReturnMachine, job.send(MachinePreempted(number=1, detail="Invalid job id")))
    job = job_without_capacity()
    found(job)
    job.send(MachinePreempted(number=1, agent_job="18"))
    [back] = of(ReturnMachine, job.advance_time(JOIN_LIMIT_S + 1))
    assert back.agent_job == "18"
    job.send(MachineReturned(number=1, detail="the command hangs"))
    assert "job 17 was not released and needs manual action: the command hangs" in job.log_text()


def test_restarted_controller_returns_a_machine_whose_preemption_was_interrupted() -> None:
    job = job_without_capacity()
    found(job)
    entries = [action for action in job.past if isinstance(action, Persist)]
    later = Job(JobMachine.resume(job.machine.config, entries))
    later.send(AgentJoined(node="a", slots=1, workers=(0,)))
    assert [one.lent_job for one in later.machine.machines_to_return()] == ["17"]
    assert any(one.lent_job == "17" for one in of(ReturnMachine, later.advance_time(JOIN_LIMIT_S + 1)))


def test_migration_without_a_target_preempts_only_if_enabled() -> None:
    job = training(world_size=2, spares=0, can_preempt=True)
    assert of(FindPreemptible, job.send(MigrationRequested(rank=0)))
    job = training(world_size=2, spares=0)
    assert not of(FindPreemptible, job.send(MigrationRequested(rank=0)))
