"""Which suspected workers the controller kills, and which it waits for."""

from __future__ import annotations

from dataclasses import replace

import pytest

from keepstep.client.views.status import waiting_line
from keepstep.core.actions import Announce, InterruptStep, KillWorker
from keepstep.core.events import (
    AgentDisconnected,
    GroupTimedOut,
    Progressed,
    RanksAwaited,
    RanksStalled,
    ScriptTimeoutsChanged,
    SelfCheckFailed,
    WorkerContinued,
    WorkerIdle,
    WorkerSuspected,
)
from keepstep.core.timeouts import Workload
from keepstep.ledger.incidents import IncidentIndex
from keepstep.ledger.status import live_status
from tests.unit.core.cluster import cluster
from tests.unit.core.harness import of, report_failure, training
from tests.unit.core.transparent_job import in_setup, kill_rank, killed, launched, with_shards


def suspicion(worker: int, state: str = "S") -> WorkerSuspected:
    reason = "no CPU, I/O or collective activity for 10.0 s"
    return WorkerSuspected(worker=worker, reason=reason, evidence={"state": state})


def test_blocked_survivors_are_not_killed_while_a_spare_starts() -> None:
    """On a busy machine, starting a spare can take longer than the hang timeout."""
    job = training(spares=0, slots=4)
    job.die(1)
    job.advance_time(5)
    assert "waiting for worker 3 to start" in job.log_text()
    assert not job.send(suspicion(2))
    job.send(WorkerIdle(worker=3, readiness="warm"))
    job.advance_time(1)
    (announce,) = of(Announce, job.past)[1:]
    assert announce.generation.ranks == (0, 3, 2)
    assert of(KillWorker, job.send(suspicion(2)))[0].worker == 2, "the wait is over"


def test_stopped_survivor_is_killed_even_while_a_spare_starts() -> None:
    job = with_shards("aaa", spares=0, slots=5)
    job.die(1)
    job.advance_time(5)
    stop(job, 2, seconds=7)
    assert killed(job) == [2]


def stop(job, *workers, seconds):
    for worker in workers:
        job.send(replace(suspicion(worker, state="T"), first_evidence_s=job.now_s))
    job.advance_time(seconds)


def unprotected():
    job = with_shards("aa")
    job.send(SelfCheckFailed(worker=0, check="script", reason="it uses a thread", step=5))
    return job


@pytest.mark.parametrize(
    ("make_job", "reason"),
    [
        (unprotected, "protection is off"),
        (in_setup, "no rank can be replaced outside the training loop"),
        (lambda: with_shards("ab"), "its state has no other copy"),
        (lambda: with_shards("aa", spares=0, max_restarts=0), "nothing can take its place"),
    ],
)
def test_stopped_rank_that_cannot_be_replaced_gets_the_scripts_timeout(make_job, reason) -> None:
    job = make_job()
    job.send(ScriptTimeoutsChanged(worker=0, timeout_s=7200.0))
    stop(job, 1, seconds=7000)
    stop(job, 1, seconds=199)  # its agent repeats the report
    assert not killed(job)
    assert (
        job.log_text().count(f"7200 s for rank 1: worker 1, which is stopped (on here), because {reason}")
        == 1
    )
    assert job.machine.snapshot()["awaited"]["until_s"] == pytest.approx(job.now_s + 1, abs=0.1)
    job.advance_time(2)
    assert killed(job)[0] == 1


def test_stopped_rank_gets_as_long_as_its_recovery_takes() -> None:
    job = with_shards("aa")
    job.machine.state.protection.replicas.workload = Workload(startup_s=100.0, state_bytes=20 * 10**9)
    stop(job, 1, seconds=119)
    assert not of(InterruptStep, job.past)
    job.advance_time(5)
    assert killed(job) == [1]


def test_rank_that_continues_ends_the_wait() -> None:
    job = with_shards("aa")
    stop(job, 1, seconds=2)
    job.send(WorkerContinued(worker=1))
    assert job.machine.snapshot()["awaited"] is None
    job.advance_time(9999)
    assert not job.persisted("incident")


def test_ranks_that_were_all_stopped_may_continue_one_by_one() -> None:
    job = with_shards("aaa", spares=3)
    stop(job, 0, 1, 2, seconds=20_000)
    for worker in range(3):
        job.send(WorkerContinued(worker=worker))
        job.advance_time(1)
    assert not killed(job) and not job.persisted("incident")


def test_rank_may_be_stopped_before_its_first_group() -> None:
    job = launched()
    stop(job, 0, seconds=20_000)
    assert not killed(job)


@pytest.mark.parametrize(
    ("shards", "config"),
    [
        ("ab", {"spare_timeout_s": 50.0, "spare_timeout_is_set": True, "hang_timeout_s": 5.0}),
        ("aa", {"hang_timeout_s": 50.0, "spares": 0, "max_restarts": 0}),
    ],
)
def test_timeout_that_the_user_has_set_limits_the_wait(shards, config) -> None:
    job = with_shards(shards, **config)
    stop(job, 1, seconds=49)
    assert not killed(job)
    job.advance_time(2)
    assert killed(job) == [1]


def test_injected_stop_in_the_setup_does_not_outlast_a_proof() -> None:
    job = in_setup(is_test=True)
    stop(job, 1, seconds=61)
    assert killed(job)[0] == 1


def test_status_gives_the_deadline_of_the_suspect_that_it_names() -> None:
    job = cluster(dict.fromkeys("abc", 1), world_size=3, shards="xyz")
    job.send(AgentDisconnected(node="c", reason="reset"))
    report_failure(job, 0)
    stop(job, 1, seconds=0)
    awaited = job.machine.snapshot()["awaited"]
    assert "is stopped" in awaited["for"] and awaited["until_s"] == pytest.approx(job.now_s + 1800, abs=1)


def test_shorter_timeout_of_a_group_ends_the_wait() -> None:
    job = with_shards("ab")
    stop(job, 1, seconds=60)
    job.send(GroupTimedOut(waits=RanksStalled(generation=0), waiting=(0,), timeout_s=50.0, waited_s=55.0))
    assert killed(job) == [1]


def test_stopped_spare_gets_no_rank() -> None:
    job = with_shards("aa", spares=2)
    stop(job, 2, seconds=1)
    assert not killed(job)
    kill_rank(job, 0)
    assert job.generation.ranks == (3, 1)


@pytest.mark.parametrize(("config", "is_killed"), [({}, False), ({"hang_timeout_s": 600.0}, True)])
def test_running_rank_gets_the_scripts_own_timeout(config, is_killed) -> None:
    job = with_shards("aa", **config)
    job.send(replace(suspicion(0), first_evidence_s=job.now_s), after_s=5000)
    assert bool(killed(job)) == is_killed


def test_status_names_a_running_rank_until_the_next_step() -> None:
    job = with_shards("aa")
    job.send(RanksAwaited(text="rank 0", waited_s=10.0))
    status = live_status(job.machine.snapshot(), IncidentIndex(), mode="run", started_s=0.0)
    assert status["state"] == "running" and status["gives_up_s"] is None
    assert (
        waiting_line(status, status["waiting_until_s"] - 20) == "waiting for rank 0, for at most another 20 s"
    )
    job.send(Progressed(worker=0, generation=0, step=6, published=6))
    assert job.machine.snapshot()["awaited"] is None
