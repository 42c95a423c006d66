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
from keepstep.core.state.scheduling.preemptions import Preemption, PreemptionStage

JOIN_LIMIT_S = 120.0  # time for the agent to join after a preemption is requested
RETRY_S = 30.0


def request_machine(state: JobState, why: str, now_s: float) -> str:
    """Request a machine if preemption is enabled. Return a description of what to wait for, or ""."""
    if not state.config.can_preempt:
        return ""
    if (in_progress := state.preemptions.in_progress()) is None:
        if now_s < state.preemptions.retry_at_s:
            return ""
        state.preemptions.retry_at_s = UNDATED
        in_progress = Preemption(number=len(state.preemptions.all) + 1, stage=PreemptionStage.ASKED, why=why)
        _persist(state, in_progress, now_s)
        state.log(f"looking for a machine to preempt: {why}", "warning")
        state.actions.append(FindPreemptible(number=in_progress.number))
    return f"{in_progress.machine or 'a machine'} to be preempted"


def handle_preemption_event(state: JobState, event: PreemptionEvent, now_s: float) -> None:
    """Handle the result of one preemption step."""
    match event:
        case PreemptibleFound():
            _found(state, event, now_s)
        case MachinePreempted():
            _preempted(state, event, now_s)
        case MachineReturned():
            _returned(state, event, now_s)


def _found(state: JobState, event: PreemptibleFound, now_s: float) -> None:
    preemption = state.preemptions.all.get(event.number)
    if preemption is None or preemption.stage is not PreemptionStage.ASKED:
        return
    if not event.machine:
        state.preemptions.retry_at_s = now_s + RETRY_S
        _persist(state, replace(preemption, stage=PreemptionStage.OVER, detail=event.detail), now_s)
        state.log(f"no machine can be preempted: {event.detail}", "warning")
        return
    preemption = replace(preemption, stage=PreemptionStage.TAKING, machine=event.machine, lent_job=event.job)
    _persist(state, preemption, now_s)
    if preemption.lent_job:
        state.log(f"preempting {preemption.machine} and requeuing its job {preemption.lent_job}")
    else:
        state.log(f"acquiring the idle machine {preemption.machine}")
    state.actions.append(
        PreemptMachine(
            number=preemption.number,
            machine=preemption.machine,
            lent_job=preemption.lent_job,
            node=preemption.node,
        )
    )


def _preempted(state: JobState, event: MachinePreempted, now_s: float) -> None:
    preemption = state.preemptions.all.get(event.number)
    if preemption is None or preemption.stage not in (PreemptionStage.TAKING, PreemptionStage.HERE):
        return
    preemption = replace(preemption, agent_job=event.agent_job, detail=event.detail)
    if event.detail:
        state.preemptions.retry_at_s = now_s + RETRY_S
        _return_machine(state, preemption, event.detail, now_s)
        return
    _persist(state, preemption, now_s)
    state.log(f"started agent {preemption.node} on {preemption.machine} after {event.seconds:.1f} s")


def _returned(state: JobState, event: MachineReturned, now_s: float) -> None:
    preemption = state.preemptions.all.get(event.number)
    if preemption is not None and preemption.stage is PreemptionStage.RETURNING:
        _persist(state, replace(preemption, stage=PreemptionStage.OVER, detail=event.detail), now_s)
        what = (
            f"job {preemption.lent_job} was not released"
            if preemption.lent_job
            else f"{preemption.machine} was not returned"
        )
        if event.detail:
            state.log(f"{what} and needs manual action: {event.detail}", "error")
        else:
            then = f": job {preemption.lent_job} may run again" if preemption.lent_job else ""
            state.log(f"returned {preemption.machine}{then}")


def preempted_node_joined(state: JobState, node: str, now_s: float) -> None:
    for preemption in state.preemptions.all.values():
        if preemption.node == node and preemption.stage is PreemptionStage.TAKING:
            _persist(state, replace(preemption, stage=PreemptionStage.HERE), now_s)
            return


def preempted_node_lost(state: JobState, node: str, now_s: float) -> None:
    """Return a preempted machine whose agent is permanently gone."""
    for preemption in list(state.preemptions.all.values()):
        if preemption.node == node and preemption.stage is PreemptionStage.HERE:
            _return_machine(state, preemption, "its agent is gone", now_s)


def advance_preemptions(state: JobState, now_s: float) -> None:
    """Time out agents that do not join, and clean up steps that a controller restart interrupted."""
    for preemption in list(state.preemptions.all.values()):
        if preemption.stage is PreemptionStage.ASKED and preemption.since_s == UNDATED:
            _persist(
                state,
                replace(preemption, stage=PreemptionStage.OVER, detail="the controller was restarted"),
                now_s,
            )
        elif preemption.stage is PreemptionStage.RETURNING and preemption.since_s == UNDATED:
            _return_machine(state, preemption, preemption.detail, now_s)
        elif (
            preemption.stage is PreemptionStage.TAKING
            and (due := _join_by_s(preemption)) is not None
            and now_s >= due
        ):
            state.preemptions.retry_at_s = now_s + RETRY_S
            _return_machine(state, preemption, f"its agent did not join within {JOIN_LIMIT_S:.0f} s", now_s)
        elif (
            preemption.stage in (PreemptionStage.TAKING, PreemptionStage.HERE)
            and preemption.since_s == UNDATED
        ):
            state.preemptions.all[preemption.number] = replace(preemption, since_s=now_s)


def machines_to_return(state: JobState) -> list[ReturnMachine]:
    """Return the actions that release all machines still held when the job ends."""
    held = (PreemptionStage.TAKING, PreemptionStage.HERE, PreemptionStage.RETURNING)
    return [
        ReturnMachine(number=preemption.number, lent_job=preemption.lent_job, agent_job=preemption.agent_job)
        for preemption in state.preemptions.all.values()
        if preemption.stage in held
    ]


def preemption_deadlines(state: JobState, now_s: float) -> list[float | None]:
    """Return the deadlines for agents to join and for asking the scheduler again."""
    preemptions = state.preemptions
    again = [preemptions.retry_at_s] if preemptions.retry_at_s > now_s else []
    return [
        *again,
        *(
            _join_by_s(preemption)
            for preemption in preemptions.all.values()
            if preemption.stage is PreemptionStage.TAKING
        ),
    ]


def _join_by_s(preemption: Preemption) -> float | None:
    return None if preemption.since_s == UNDATED else preemption.since_s + JOIN_LIMIT_S


def _return_machine(state: JobState, preemption: Preemption, why: str, now_s: float) -> None:
    _persist(state, replace(preemption, stage=PreemptionStage.RETURNING, detail=why), now_s)
    state.log(f"returning {preemption.machine}: {why}")
    state.actions.append(
        ReturnMachine(number=preemption.number, lent_job=preemption.lent_job, agent_job=preemption.agent_job)
    )


def _persist(state: JobState, preemption: Preemption, now_s: float) -> None:
    state.preemptions.all[preemption.number] = replace(preemption, since_s=now_s)
    state.persist("note", {"about": "borrow", **preemption.body()})
