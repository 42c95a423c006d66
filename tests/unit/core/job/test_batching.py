"""A batched event from a node is equivalent to its workers' individual events."""

from __future__ import annotations

from dataclasses import replace

from keepstep.core.events import NodeProgressed, NodeRecoveryPlanned, NodeResumed, RecoveryPlanned, Resumed
from keepstep.core.job.batching import as_batch, batch_key, merge_events
from keepstep.core.state.membership import Membership, WorkerStage
from keepstep.core.types import Lineage, Vote
from keepstep.core.worker.recovery_plan import compute_plan
from keepstep.wire.codec import decode, encode
from tests.unit.core.harness import training


def reached(worker: int, course: str = "keep") -> RecoveryPlanned:
    return RecoveryPlanned(
        worker=worker,
        generation=1,
        target=9,
        course=course,
        reason="r",
        connect_s=0.1 * worker,
        vote_s=0.2,
        recomputed=1,
        bit_exact=False,
    )


def test_batched_recovery_plans_keep_their_contents() -> None:
    together = decode(encode(merge_events("a", [reached(3), reached(5)])))
    assert isinstance(together, NodeRecoveryPlanned)
    assert dict(together.connected_s) == {3: 0.1 * 3, 5: 0.1 * 5} and dict(together.voted_s) == {
        3: 0.2,
        5: 0.2,
    }
    alone = as_batch(reached(3))
    assert replace(alone, node="a", connected_s={}, voted_s={}) == replace(
        together, connected_s={}, voted_s={}
    )


def test_only_equivalent_events_share_a_batch_key() -> None:
    assert batch_key(reached(3)) == batch_key(reached(4)) != batch_key(reached(3, "receive"))
    assert batch_key(Resumed(worker=1, generation=1, step=3)) == batch_key(
        Resumed(worker=2, generation=1, step=4)
    )
    assert batch_key(Resumed(worker=1, generation=1, step=3)) != batch_key(
        Resumed(worker=2, generation=2, step=3)
    )
    assert merge_events("a", [reached(3)]) == reached(3)


def test_recovery_plan_abbreviates_many_ranks_as_ranges() -> None:
    lineage = Lineage(digest="x", step=4)
    votes = [
        Vote(
            worker=rank,
            rank=rank,
            shard="a",
            held_shard="a" if rank != 500 else None,
            step=4 if rank != 500 else None,
            lineage=lineage if rank != 500 else None,
        )
        for rank in range(1000)
    ]
    reason = compute_plan(votes).reason
    assert "ranks 0-499, 501-999 retry step 4" in reason
    assert "rank 500 receives state" in reason


def test_batched_resume_closes_the_incident() -> None:
    job = training()
    job.die(1)
    job.advance_time(0.1)
    number = job.generation.number
    job.send(merge_events("here", [reached(worker) for worker in job.generation.ranks if worker != 3]))
    assert job.machine.state.incident is not None and job.machine.state.incident.connect_s > 0
    steps = dict.fromkeys(job.generation.ranks[:2], 6)
    job.send(NodeResumed(node="here", generation=number, steps={**steps, 99: 6}))  # 99 is unknown
    assert job.machine.state.incident is not None
    job.send(NodeResumed(node="here", generation=number, steps={job.generation.ranks[2]: 6}))
    (body,) = job.persisted("incident_closed")
    assert body["resolution"] == "rebuilt"
    assert {member["worker"] for member in body["members"]} == set(job.generation.ranks)


def test_slot_is_free_only_after_its_worker_has_exited() -> None:
    members = Membership()
    members.offer("a", 2)
    first, second = members.start("a", 0), members.start("a", 1)
    assert members.free_slots() == []
    first.stage = WorkerStage.ENDING
    assert members.free_slots() == []
    first.stage = WorkerStage.EXITED
    assert members.free_slots() == [("a", 0)]
    first.stage = WorkerStage.RUNNING  # declared lost with its node, but alive
    assert members.of_node("a") == [first, second] and members.free_slots() == []
    second.stage = WorkerStage.EXITED
    members.offer("a", 1)  # rejoins with fewer slots
    assert members.free_slots() == []
    first.stage = WorkerStage.EXITED
    assert members.free_slots() == [("a", 0)] and members.of_node("a") == []


def test_resent_resume_report_does_not_lower_a_ranks_step() -> None:
    job = training()
    worker, number = job.generation.ranks[0], job.generation.number
    job.send(NodeProgressed(node="here", generation=number, published=60, steps={worker: 60}))
    job.send(NodeResumed(node="here", generation=number, steps={worker: 6}))
    assert job.machine.snapshot()["ranks"][0]["step"] == 60
