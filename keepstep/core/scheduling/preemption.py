"""Preempt a machine from a low-priority job when a rank has nowhere else to run, and return it later.

There are three steps, each persisted before it is executed and answered by an event: find a machine; requeue
its job, if any, and start an agent there; release the job when that agent is gone. One machine is acquired at
a time. If none is available, the scheduler is asked again later.
"""

from __future__ import annotations

from dataclasses import replace

from keepstep.core.actions import FindPreemptible, PreemptMachine, ReturnMachine
from keepstep.core.events import MachinePreempted, MachineReturned, PreemptibleFound, PreemptionEvent
from keepstep.core.state.job_state import JobState
from keepstep.core.state.nodes import UNDATED
from keepstep.core.state.preemptions import Borrowing, BorrowStage

JOIN_LIMIT_S = 120.0  # time for the agent to join after a preemption is requested
ASK_AGAIN_S = 30.0


def borrow(state: JobState, why: str, now_s: float) -> str:
    """Request a machine if preemption is enabled. Return a description of what to wait for, or ""."""
    if not state.config.borrows:
        return ""
    if (coming := state.borrowing.coming()) is None:
        if now_s < state.borrowing.ask_at_s:
            return ""
        state.borrowing.ask_at_s = UNDATED
        coming = Borrowing(number=len(state.borrowing.all) + 1, stage=BorrowStage.ASKED, why=why)
        _note(state, coming, now_s)
        state.say(f"looking for a machine to preempt: {why}", "warning")
        state.actions.append(FindPreemptible(number=coming.number))
    return f"{coming.machine or 'a machine'} to be preempted"


def lender_answered(state: JobState, event: PreemptionEvent, now_s: float) -> None:
    """Handle the result of one preemption step."""
    match event:
        case PreemptibleFound():
            _found(state, event, now_s)
        case MachinePreempted():
            _taken(state, event, now_s)
        case MachineReturned():
            _returned(state, event, now_s)


def _found(state: JobState, event: PreemptibleFound, now_s: float) -> None:
    one = state.borrowing.all.get(event.number)
    if one is None or one.stage is not BorrowStage.ASKED:
        return
    if not event.machine:
        state.borrowing.ask_at_s = now_s + ASK_AGAIN_S
        _note(state, replace(one, stage=BorrowStage.OVER, detail=event.detail), now_s)
        state.say(f"no machine can be preempted: {event.detail}", "warning")
        return
    one = replace(one, stage=BorrowStage.TAKING, machine=event.machine, lent_job=event.job)
    _note(state, one, now_s)
    if one.lent_job:
        state.say(f"preempting {one.machine} and requeuing its job {one.lent_job}")
    else:
        state.say(f"acquiring the idle machine {one.machine}")
    state.actions.append(
        PreemptMachine(number=one.number, machine=one.machine, lent_job=one.lent_job, node=one.node)
    )


def _taken(state: JobState, event: MachinePreempted, now_s: float) -> None:
    one = state.borrowing.all.get(event.number)
    if one is None or one.stage not in (BorrowStage.TAKING, BorrowStage.HERE):
        return
    one = replace(one, agent_job=event.agent_job, detail=event.detail)
    if event.detail:
        state.borrowing.ask_at_s = now_s + ASK_AGAIN_S
        _give_back(state, one, event.detail, now_s)
        return
    _note(state, one, now_s)
    state.say(f"started agent {one.node} on {one.machine} after {event.seconds:.1f} s")


def _returned(state: JobState, event: MachineReturned, now_s: float) -> None:
    one = state.borrowing.all.get(event.number)
    if one is not None and one.stage is BorrowStage.RETURNING:
        _note(state, replace(one, stage=BorrowStage.OVER, detail=event.detail), now_s)
        what = f"job {one.lent_job} was not released" if one.lent_job else f"{one.machine} was not returned"
        if event.detail:
            state.say(f"{what} and needs manual action: {event.detail}", "error")
        else:
            then = f": job {one.lent_job} may run again" if one.lent_job else ""
            state.say(f"returned {one.machine}{then}")


def node_is_here(state: JobState, node: str, now_s: float) -> None:
    for one in state.borrowing.all.values():
        if one.node == node and one.stage is BorrowStage.TAKING:
            _note(state, replace(one, stage=BorrowStage.HERE), now_s)
            return


def node_is_gone(state: JobState, node: str, now_s: float) -> None:
    """Return a preempted machine whose agent is permanently gone."""
    for one in list(state.borrowing.all.values()):
        if one.node == node and one.stage is BorrowStage.HERE:
            _give_back(state, one, "its agent is gone", now_s)


def pursue_borrowing(state: JobState, now_s: float) -> None:
    """Time out agents that do not join, and clean up steps that a controller restart interrupted."""
    for one in list(state.borrowing.all.values()):
        if one.stage is BorrowStage.ASKED and one.since_s == UNDATED:
            _note(state, replace(one, stage=BorrowStage.OVER, detail="the controller was restarted"), now_s)
        elif one.stage is BorrowStage.RETURNING and one.since_s == UNDATED:
            _give_back(state, one, one.detail, now_s)
        elif one.stage is BorrowStage.TAKING and (due := _join_by_s(one)) is not None and now_s >= due:
            state.borrowing.ask_at_s = now_s + ASK_AGAIN_S
            _give_back(state, one, f"its agent did not join within {JOIN_LIMIT_S:.0f} s", now_s)
        elif one.stage in (BorrowStage.TAKING, BorrowStage.HERE) and one.since_s == UNDATED:
            state.borrowing.all[one.number] = replace(one, since_s=now_s)


def to_give_back(state: JobState) -> list[ReturnMachine]:
    """Return the actions that release all machines still held when the job ends."""
    held = (BorrowStage.TAKING, BorrowStage.HERE, BorrowStage.RETURNING)
    return [
        ReturnMachine(number=one.number, lent_job=one.lent_job, agent_job=one.agent_job)
        for one in state.borrowing.all.values()
        if one.stage in held
    ]


def borrow_marks(state: JobState, now_s: float) -> list[float | None]:
    """Return the deadlines for agents to join and for asking the scheduler again."""
    book = state.borrowing
    again = [book.ask_at_s] if book.ask_at_s > now_s else []
    return [*again, *(_join_by_s(one) for one in book.all.values() if one.stage is BorrowStage.TAKING)]


def _join_by_s(one: Borrowing) -> float | None:
    return None if one.since_s == UNDATED else one.since_s + JOIN_LIMIT_S


def _give_back(state: JobState, one: Borrowing, why: str, now_s: float) -> None:
    _note(state, replace(one, stage=BorrowStage.RETURNING, detail=why), now_s)
    state.say(f"returning {one.machine}: {why}")
    state.actions.append(ReturnMachine(number=one.number, lent_job=one.lent_job, agent_job=one.agent_job))


def _note(state: JobState, one: Borrowing, now_s: float) -> None:
    state.borrowing.all[one.number] = replace(one, since_s=now_s)
    state.persist("note", {"about": "borrow", **one.body()})
