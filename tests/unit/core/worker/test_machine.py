"""The transitions of `WorkerMachine`."""

from __future__ import annotations

import pytest

from keepstep.core.types import Attempt, Generation, Lineage, Vote
from keepstep.core.worker.events import (
    AbortGroups,
    ApplyUpdate,
    BarrierPassed,
    BlockEnded,
    CastVote,
    CollectiveFailed,
    Connect,
    Connected,
    CopyCompleted,
    CopyStarted,
    EnterBarrier,
    GradientsCompleted,
    Interrupted,
    Leave,
    LoadCheckpoint,
    PlanAnnounced,
    PlanDue,
    Publish,
    ReceiveState,
    RedoStep,
    ReportFailure,
    SafePointReached,
    ServeState,
    StateAdopted,
    StepStarted,
    VotesCounted,
)
from keepstep.core.worker.machine import WorkerMachine, WorkerPhase
from keepstep.core.worker.recovery_plan import count_votes
from keepstep.errors import InvariantError

FIRST = Generation(number=0, ranks=(0, 1), fresh=True)
SECOND = Generation(number=1, ranks=(0, 2))


def running(worker: int = 0, steps: int = 0) -> WorkerMachine:
    machine = WorkerMachine(worker)
    machine.shard = "a"
    assert machine.step(Interrupted(generation=FIRST)) == [Connect(generation=FIRST)]
    assert machine.step(Connected(generation=0)) == []
    for _ in range(steps):
        commit(machine)
    return machine


def commit(machine: WorkerMachine) -> None:
    machine.step(StepStarted())
    machine.step(GradientsCompleted())
    machine.step(BarrierPassed())
    machine.step(BlockEnded())


def spare_vote(worker: int, rank: int) -> Vote:
    return Vote(worker=worker, rank=rank, shard="a", held_shard=None, step=None, lineage=None)


def vote_of(machine: WorkerMachine) -> Vote:
    assert machine.generation is not None
    [cast] = machine.step(Connected(generation=machine.generation.number))
    assert isinstance(cast, CastVote)
    return cast.vote


def test_a_fresh_generation_starts_at_step_zero_without_a_vote() -> None:
    machine = running()
    assert (machine.phase, machine.step_count, machine.lineage) == (WorkerPhase.RUN, 0, Lineage())
    assert machine.has_state


def test_rollback_leaves_the_worker_waiting_for_a_restart() -> None:
    machine = WorkerMachine(2)
    machine.shard = "a"
    machine.step(Interrupted(generation=SECOND))
    actions = machine.step(
        VotesCounted(generation=1, tally=count_votes((spare_vote(0, 0), vote_of(machine))))
    )
    assert actions == [LoadCheckpoint(recovery_plan=machine.recovery_plan)]
    assert machine.phase is WorkerPhase.LOAD


def test_passed_barrier_publishes_earlier_steps_and_the_block_end_commits() -> None:
    machine = running(steps=3)
    assert machine.step(GradientsCompleted()) == [EnterBarrier(pending=0)]
    assert machine.attempt == Attempt(0, 3)
    assert machine.step(BarrierPassed()) == [Publish(step=3), ApplyUpdate(roll=False)]
    assert machine.step_count == 3
    assert machine.step(BlockEnded()) == []
    assert (machine.step_count, machine.attempt, machine.lineage.step) == (4, None, 4)


def test_failed_barrier_keeps_the_gradients_and_reports_the_failure() -> None:
    machine = running()
    machine.step(GradientsCompleted())
    assert machine.step(CollectiveFailed(reason="closed")) == [ReportFailure(generation=0, reason="closed")]
    assert machine.attempt == Attempt(0, 0)
    machine.step(SafePointReached())
    assert machine.phase is WorkerPhase.WAIT


def test_interrupt_aborts_at_once_and_reconnects_at_the_safe_point() -> None:
    machine = running()
    machine.step(StepStarted())
    assert machine.step(Interrupted(generation=SECOND)) == [AbortGroups()]
    assert machine.generation == FIRST and machine.next_generation == SECOND
    assert machine.step(SafePointReached()) == [Connect(generation=SECOND)]


def test_gradients_completed_after_an_abort_are_discarded() -> None:
    machine = running()
    machine.step(Interrupted(generation=SECOND))
    assert machine.step(GradientsCompleted()) == [Connect(generation=SECOND)]
    assert machine.attempt is None


def test_an_interrupt_during_the_update_waits_for_the_end_of_the_block() -> None:
    machine = running()
    machine.step(GradientsCompleted())
    machine.step(BarrierPassed())
    assert machine.masked
    assert machine.step(Interrupted(generation=SECOND)) == [AbortGroups()]
    assert machine.step(SafePointReached()) == []
    assert machine.step(BlockEnded()) == [Connect(generation=SECOND)]
    assert machine.step_count == 1


def test_interrupt_of_the_current_or_an_older_generation_is_ignored() -> None:
    machine = running()
    machine.step(Interrupted(generation=SECOND))
    machine.step(SafePointReached())
    for late in (FIRST, SECOND):
        assert machine.step(Interrupted(generation=late)) == []
    assert machine.generation == SECOND


def test_second_interrupt_restarts_the_recovery() -> None:
    machine = running()
    machine.step(Interrupted(generation=SECOND))
    machine.step(SafePointReached())
    third = Generation(number=2, ranks=(0, 3))
    assert machine.step(Interrupted(generation=third)) == [AbortGroups(), Connect(generation=third)]
    assert machine.step(Connected(generation=1)) == []
    assert vote_of(machine).step == 0


def test_fenced_worker_leaves_permanently() -> None:
    machine = running(worker=1)
    [leave] = machine.step(Interrupted(generation=SECOND))
    assert isinstance(leave, Leave)
    assert machine.step(Interrupted(generation=FIRST)) == []
    assert machine.phase is WorkerPhase.LEFT


def test_running_worker_leaves_on_a_fresh_generation() -> None:
    machine = running()
    [leave] = machine.step(Interrupted(generation=Generation(number=1, ranks=(0, 2), fresh=True)))
    assert isinstance(leave, Leave)


def test_a_spare_ignores_generations_that_do_not_need_it() -> None:
    machine = WorkerMachine(7)
    assert machine.step(Interrupted(generation=SECOND)) == []
    assert machine.phase is WorkerPhase.IDLE


def test_survivor_retries_the_step_and_serves_the_spare() -> None:
    machine = running(steps=2)
    machine.step(Interrupted(generation=SECOND))
    machine.step(SafePointReached())
    votes = (vote_of(machine), spare_vote(2, 1))
    serve, redo = machine.step(VotesCounted(generation=1, tally=count_votes(votes)))
    assert isinstance(serve, ServeState) and serve.targets == (2,)
    assert redo == RedoStep()
    assert (machine.phase, machine.step_count) == (WorkerPhase.RUN, 2)


def test_roll_forward_applies_gradients_before_serving() -> None:
    ahead, behind = running(0, steps=2), running(1, steps=1)
    behind.step(GradientsCompleted())
    generation = Generation(number=1, ranks=(0, 1, 2))
    votes = []
    for machine in (ahead, behind):
        machine.step(Interrupted(generation=generation))
        machine.step(SafePointReached())
        votes.append(vote_of(machine))
    votes.append(spare_vote(2, 2))
    counted = VotesCounted(generation=1, tally=count_votes(tuple(votes)))
    assert behind.step(counted) == [ApplyUpdate(roll=True)]
    [serve] = behind.step(BlockEnded())
    assert isinstance(serve, ServeState) and serve.targets == (2,)
    assert behind.lineage == ahead.lineage and behind.phase is WorkerPhase.RUN


def test_received_state_is_valid_only_after_the_copy_completes() -> None:
    spare, survivor = WorkerMachine(2), running(steps=2)
    spare.shard = "a"
    for machine in (spare, survivor):
        machine.step(Interrupted(generation=SECOND))
    survivor.step(SafePointReached())
    votes = (vote_of(survivor), vote_of(spare))
    [receive] = spare.step(VotesCounted(generation=1, tally=count_votes(votes)))
    assert isinstance(receive, ReceiveState) and receive.sources == (0,)
    spare.step(CopyStarted())
    assert not spare.has_state
    spare.step(CopyCompleted())
    assert spare.has_state and spare.lineage == survivor.lineage and spare.held_shard == "a"


def test_failed_copy_leaves_no_state() -> None:
    spare, survivor = WorkerMachine(2), running(steps=2)
    spare.shard = "a"
    for machine in (spare, survivor):
        machine.step(Interrupted(generation=SECOND))
    survivor.step(SafePointReached())
    spare.step(VotesCounted(generation=1, tally=count_votes((vote_of(survivor), vote_of(spare)))))
    spare.step(CopyStarted())
    assert spare.step(CollectiveFailed(reason="source is gone")) == [
        ReportFailure(generation=1, reason="source is gone")
    ]
    spare.step(Interrupted(generation=Generation(number=2, ranks=(0, 2))))
    assert vote_of(spare).step is None


def test_planned_switch_uses_the_barrier_and_keeps_the_source_as_a_donor() -> None:
    plan = Generation(number=1, ranks=(2, 1), donors={0: 0}, planned=True)
    source, peer, target = running(0), running(1), WorkerMachine(2)
    target.shard = "a"
    for machine in (source, peer):
        assert machine.step(PlanAnnounced(generation=plan)) == []
    assert target.step(PlanAnnounced(generation=plan)) == [Connect(generation=plan)]
    votes = [vote_of(target)]
    assert peer.step(PlanDue(number=1, step=1)) == source.step(PlanDue(number=1, step=0)) == []
    for machine, pending in ((source, 1), (peer, 0)):  # only the source knows when its target is ready
        assert machine.step(GradientsCompleted()) == [EnterBarrier(pending=pending)]
        machine.step(BarrierPassed(pending=1))
        assert machine.step(BlockEnded()) == [AbortGroups(), Connect(generation=plan)]
        votes.append(vote_of(machine))
    counted = VotesCounted(generation=1, tally=count_votes(tuple(votes)))
    [receive] = target.step(counted)
    assert isinstance(receive, ReceiveState) and receive.sources == (0, 1)
    [serve] = source.step(counted)
    assert isinstance(serve, ServeState) and source.phase is WorkerPhase.DONOR


def test_plan_is_signaled_only_in_its_due_step_or_when_forced() -> None:
    plan = Generation(number=1, ranks=(2, 1), donors={0: 0}, planned=True)
    machine = running(0, steps=2)
    machine.step(PlanAnnounced(generation=plan))
    machine.step(PlanDue(number=1, step=1))  # the target's copy is a step too old
    assert machine.step(GradientsCompleted()) == [EnterBarrier(pending=0)]
    machine.step(BarrierPassed(pending=0))
    machine.step(BlockEnded())
    machine.step(PlanDue(number=1, step=None))
    assert machine.step(GradientsCompleted()) == [EnterBarrier(pending=1)]


def test_target_with_current_adopted_state_copies_nothing() -> None:
    plan = Generation(number=1, ranks=(2, 1), donors={0: 0}, planned=True)
    source, peer, target = running(0), running(1), WorkerMachine(2)
    target.shard = "a"
    source.step(PlanAnnounced(generation=plan))
    source.step(PlanDue(number=1, step=0))
    votes = []
    for machine in (source, peer):
        machine.step(GradientsCompleted())
        machine.step(BarrierPassed(pending=1))
        machine.step(BlockEnded())
    peer.step(PlanAnnounced(generation=plan))
    target.step(StateAdopted(step=source.step_count, lineage=source.lineage))
    assert target.step(PlanAnnounced(generation=plan)) == [Connect(generation=plan)]
    votes = [vote_of(machine) for machine in (target, source, peer)]
    counted = VotesCounted(generation=1, tally=count_votes(tuple(votes)))
    assert target.step(counted) == peer.step(counted) == [RedoStep()]
    assert source.step(counted) == [] and source.phase is WorkerPhase.DONOR


def test_overwritten_adopted_state_is_invalid() -> None:
    target = WorkerMachine(2)
    target.shard = "a"
    target.step(StateAdopted(step=3, lineage=Lineage("x", 3)))
    target.step(CopyStarted())
    target.step(Interrupted(generation=SECOND))
    assert vote_of(target).step is None


def test_plan_signaled_before_it_is_received_makes_the_worker_wait() -> None:
    plan = Generation(number=1, ranks=(2, 1), donors={0: 0}, planned=True)
    machine = running(1)
    machine.step(GradientsCompleted())
    machine.step(BarrierPassed(pending=1))
    assert machine.step(BlockEnded()) == []
    assert machine.phase is WorkerPhase.WAIT
    assert Connect(generation=plan) in machine.step(Interrupted(generation=plan))


def test_impossible_event_raises_with_the_event_history() -> None:
    machine = running()
    with pytest.raises(InvariantError, match=r"worker 0 in phase run.*\n.*Interrupted"):
        machine.step(BarrierPassed())
