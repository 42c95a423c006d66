"""Which suspected workers the controller kills, and which it waits for."""

from __future__ import annotations

from dataclasses import replace

from keepstep.core.actions import Announce, KillWorker
from keepstep.core.events import WorkerIdle, WorkerSuspected
from tests.unit.core.harness import of, training
from tests.unit.core.job.failures.test_node_failure import cluster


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
    job = training(spares=0, slots=5)
    job.die(1)
    job.advance_time(5)
    assert of(KillWorker, job.send(suspicion(2, state="T")))[0].worker == 2


def test_stopped_worker_with_the_last_copy_is_not_killed() -> None:
    """If all ranks are stopped, one of them must be kept so that it can be continued."""
    job = cluster({"a": 2, "b": 1}, world_size=2, shards="xx")
    first, last = job.generation.ranks
    assert of(KillWorker, job.send(suspicion(first, state="T")))[0].worker == first
    stopped_s = job.now_s
    for _ in range(3):  # its agent repeats the report
        job.advance_time(5)
        assert not of(KillWorker, job.send(replace(suspicion(last, state="T"), first_evidence_s=stopped_s)))
    assert job.log_text().count(f"worker {last} is stopped and holds the only copy of its state") == 1
    assert of(KillWorker, job.send(suspicion(last))), "a hung worker cannot be continued"


def test_wait_for_the_last_copy_ends_at_the_spare_timeout() -> None:
    job = cluster({"a": 2, "b": 1}, world_size=2, shards="xy")
    first, _ = job.generation.ranks
    event = replace(suspicion(first, state="T"), first_evidence_s=job.now_s)
    assert not of(KillWorker, job.send(event))
    assert of(KillWorker, job.send(event, after_s=600))[0].worker == first
