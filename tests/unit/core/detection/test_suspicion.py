"""Who is given up on an agent's suspicion, and who only waits."""

from __future__ import annotations

from dataclasses import replace

from keepstep.core.actions import Announce, KillWorker
from keepstep.core.events import WorkerIdle, WorkerSuspected
from tests.unit.core.detection.test_node_failure import cluster
from tests.unit.core.harness import of, training


def suspicion(worker: int, state: str = "S") -> WorkerSuspected:
    reason = "no CPU, I/O or collective for 10.0 s"
    return WorkerSuspected(worker=worker, reason=reason, evidence={"state": state})


def test_survivors_may_be_silent_while_a_rank_waits_for_a_spare_to_start() -> None:
    """A spare on a busy machine takes longer to start than a survivor may otherwise be silent."""
    job = training(spares=0, slots=4)
    job.die(1)
    job.let_time_pass(5)
    assert "waiting for worker 3 to start" in job.said()
    assert not job.tell(suspicion(2))
    job.tell(WorkerIdle(worker=3, readiness="warm"))
    job.let_time_pass(1)
    (announce,) = of(Announce, job.past)[1:]
    assert announce.generation.ranks == (0, 3, 2)
    assert of(KillWorker, job.tell(suspicion(2)))[0].worker == 2, "now nothing excuses it"


def test_a_stopped_survivor_is_given_up_also_while_a_rank_waits() -> None:
    job = training(spares=0, slots=5)
    job.die(1)
    job.let_time_pass(5)
    assert of(KillWorker, job.tell(suspicion(2, state="T")))[0].worker == 2


def test_what_holds_the_last_copy_is_waited_for_while_it_is_stopped() -> None:
    """All ranks were stopped: one of them has to be continued."""
    job = cluster({"a": 2, "b": 1}, world_size=2, shards="xx")
    first, last = job.generation.ranks
    assert of(KillWorker, job.tell(suspicion(first, state="T")))[0].worker == first
    stopped_s = job.now_s
    for _ in range(3):  # as its agent tells again
        job.let_time_pass(5)
        assert not of(KillWorker, job.tell(replace(suspicion(last, state="T"), first_evidence_s=stopped_s)))
    assert job.said().count(f"worker {last} is stopped, and nobody else has its state") == 1
    assert of(KillWorker, job.tell(suspicion(last))), "one that hangs will not be continued"


def test_the_last_copy_is_waited_for_no_longer_than_a_spare() -> None:
    job = cluster({"a": 2, "b": 1}, world_size=2, shards="xy")
    first, _ = job.generation.ranks
    event = replace(suspicion(first, state="T"), first_evidence_s=job.now_s)
    assert not of(KillWorker, job.tell(event))
    assert of(KillWorker, job.tell(event, after_s=600))[0].worker == first
