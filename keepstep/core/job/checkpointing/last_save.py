"""Save the last committed step before the job stops on a signal, or shrinks or gives up for lack of a spare.

With all ranks alive this is an ordinary save, after which they stop training. With a rank missing or a
failed step it is an emergency save: the survivors that are furthest write their own parts and those of all other ranks.
"""

from __future__ import annotations

from collections import Counter

from keepstep.core.actions import RescueCheckpoint, StayForCheckpoint
from keepstep.core.events import CheckpointOffered, StopRequested
from keepstep.core.job.checkpointing.directory import settings
from keepstep.core.job.checkpointing.saving import (
    open_save,
    request_save,
    running_generation,
    saved_outcome,
    unsaved_outcome,
    why_cannot_save,
)
from keepstep.core.job.protection.self_checks import SCRIPT, why_check_fails
from keepstep.core.job.restoring import is_warming_up
from keepstep.core.job.stopping import stop_workers
from keepstep.core.state.checkpoints import EmergencySaveOffers, LastSave
from keepstep.core.state.job_state import JobState
from keepstep.core.state.nodes import AgentConnectionState


def stop_requested(state: JobState, event: StopRequested, now_s: float) -> None:
    """Stop the job, after a save unless the request is urgent."""
    checkpoints = state.checkpoints
    if event.hard or event.refusal or not (checkpoints.last or _can_save(state)):
        checkpoints.last = checkpoints.request = None
        stop_workers(state, event, now_s)
    elif checkpoints.last is None or checkpoints.last.shrinks:
        signal = event.signal or "SIGTERM"
        shrink_save = checkpoints.last
        growth_save = state.resize.take_save()
        last = _begin(state, 0, f"stopping on {signal}", signal, now_s)
        # A save for a resize that is under way becomes the last one.
        if shrink_save is not None:
            last.emergency_save = shrink_save.emergency_save
            last.is_repeat = shrink_save.is_repeat
        elif growth_save is not None:
            checkpoints.set_trigger(growth_save.name, "stop")


def save_to_shrink(state: JobState, reason: str, now_s: float) -> bool:
    """Begin an emergency save, after which `job.resizing` restarts the ranks. Returns False if none is possible."""
    if not _can_save(state):
        return False
    # The survivors never train again, so a later controller must not give their peers' ranks to spares.
    state.persist("note", {"about": "shrinking", "reason": reason})
    last = _begin(state, 0, reason, "", now_s, shrinks=True)
    _save(state, last, now_s)
    return True


def give_up(state: JobState, exit_code: int, reason: str, now_s: float) -> None:
    """End the job, after the survivors have saved the last committed step if they can."""
    if state.incident is not None:  # closing it subtracts the steps that a checkpoint holds by then
        state.incident.steps_lost = max(state.incident.steps_lost, state.committed_steps())
    if _can_save(state):
        _begin(state, exit_code, reason, "", now_s)
        advance_last_save(state, now_s)
    else:
        state.end(exit_code, reason, now_s)


def _can_save(state: JobState) -> bool:
    """Return whether the ranks may hold steps that no checkpoint has."""
    if state.config.checkpoints is None or state.checkpoints.loading is not None or why_cannot_save(state):
        return False
    if state.lifecycle.restarting or state.lifecycle.finishing or state.lifecycle.pending_exit:
        return False
    return state.committed_steps() > state.start_step


def _begin(
    state: JobState, exit_code: int, reason: str, signal: str, now_s: float, *, shrinks: bool = False
) -> LastSave:
    timeout_s = settings(state).timeout_s
    last = state.checkpoints.last = LastSave(
        exit_code=exit_code, reason=reason, signal=signal, until_s=now_s + timeout_s, shrinks=shrinks
    )
    state.stop_waiting()
    state.log(f"{reason}: saving a checkpoint first (timeout {timeout_s:.0f} s)", "warning")
    connected = (name for name, node in state.nodes.items() if node.link is AgentConnectionState.CONNECTED)
    if not shrinks:
        state.actions.extend(StayForCheckpoint(node=name) for name in connected)
    return last


def advance_last_save(state: JobState, now_s: float) -> None:
    """Choose how to save, and stop or end the job once that is over."""
    checkpoints, last = state.checkpoints, state.checkpoints.last
    assert last is not None
    last.until_s = min(last.until_s, now_s + settings(state).timeout_s)  # a restored one has no deadline yet
    if not last.outcome and (now_s >= last.until_s or state.lifecycle.ending or state.lifecycle.restarting):
        if now_s >= last.until_s:
            state.log(f"no checkpoint was complete after {settings(state).timeout_s:g} s", "error")
        last.outcome = unsaved_outcome(state)
    if not last.outcome and not state.lifecycle.finishing:  # a job that finishes in time needs no checkpoint
        _save(state, last, now_s)
    if not last.outcome or last.shrinks:
        return
    checkpoints.last = checkpoints.request = None
    if last.signal:
        stop_workers(state, StopRequested(signal=last.signal), now_s, last.outcome)
    else:
        state.end(last.exit_code, f"{last.reason}; {last.outcome}", now_s)


def _save(state: JobState, last: LastSave, now_s: float) -> None:
    checkpoints, report = state.checkpoints, state.recovery.failure_report
    if last.is_repeat and state.node_health.absent:
        return
    if last.emergency_save is None:
        running = running_generation(state)
        for save in checkpoints.saves.values():
            # A rank that reports a failure may have missed the barrier, and then never writes its part.
            if save.trigger == "stop" and save.generation == running and (report is None or save.committer):
                return  # it fails if one of its writers is lost
        if not state.gone() and report is None and not last.is_repeat:
            request_save(state, now_s, stop=True)
            return
        last.emergency_save = _ask_survivors(state, now_s + (last.until_s - now_s) / 2)
    emergency_save = last.emergency_save
    if emergency_save.until_s is not None:
        workers = state.members.workers
        if now_s >= emergency_save.until_s or not any(
            workers[number].active for number in emergency_save.asked
        ):
            emergency_save.until_s = None
            _assign_writers(state, last, emergency_save, now_s)


def _ask_survivors(state: JobState, until_s: float) -> EmergencySaveOffers:
    state.checkpoints.request = None
    workers = state.members.workers
    asked = [n for n in state.member_ranks if workers[n].active and not is_warming_up(state, n)]
    if why_check_fails(state, SCRIPT):
        asked = []  # a failed step cannot be undone
    missing = tuple(sorted(set(range(state.config.world_size)) - {state.member_ranks[n] for n in asked}))
    state.actions.extend(RescueCheckpoint(worker=number, ranks=missing) for number in asked)
    return EmergencySaveOffers(asked=set(asked), until_s=until_s)


def step_offered(state: JobState, event: CheckpointOffered) -> None:
    last = state.checkpoints.last
    if last is not None and last.emergency_save is not None and event.worker in last.emergency_save.asked:
        last.emergency_save.asked.remove(event.worker)
        if event.step is not None:
            last.emergency_save.offers[event.worker] = (event.step, event.lineage)


def _assign_writers(
    state: JobState, last: LastSave, emergency_save: EmergencySaveOffers, now_s: float
) -> None:
    """Have the newest step saved. Every rank stored its record of that step before anyone committed it."""
    assert state.newest is not None
    offers = {n: offer for n, offer in emergency_save.offers.items() if state.members.workers[n].active}
    votes = Counter(offers.values())
    best = max(votes, key=lambda offer: (offer[0], votes[offer]), default=None)
    if best is None:
        state.log("no surviving rank holds state that can be saved", "error")
        last.outcome = unsaved_outcome(state)
        return
    step = best[0]
    if step <= state.checkpoints.saved_step:
        last.outcome = saved_outcome(state, state.checkpoints.saved_step)
        return
    holders = {state.member_ranks[n]: n for n, offer in sorted(offers.items()) if offer == best}
    parts = {worker: [rank] for rank, worker in holders.items()}
    writers = []
    for rank in range(state.config.world_size):
        writer = holders.get(rank)
        if writer is None:  # a replica has its shard, and anyone can read its mirror
            replicas = [holders[other] for other in state.replicas_of(rank) if other in holders]
            writer = min(replicas or parts, key=lambda worker: len(parts[worker]))
            parts[writer].append(rank)
        writers.append(writer)
    name = settings(state).name(step, state.newest.number, emergency_save=True)
    name += str(state.checkpoints.new_serial(now_s)) if last.is_repeat else ""
    open_save(state, name, step, "rescue", state.newest.number, writers, now_s)
    for worker, ranks in parts.items():
        state.actions.append(RescueCheckpoint(worker=worker, name=name, ranks=tuple(ranks)))


def last_save_deadlines(state: JobState) -> list[float | None]:
    last = state.checkpoints.last
    if last is None:
        return []
    return [
        last.until_s,
        last.emergency_save.until_s if last.emergency_save and not state.lifecycle.finishing else None,
    ]
