"""Save the last committed step before the job stops on a signal, shrinks, rolls back or gives up.

With all ranks alive this is an ordinary save, after which they stop training. With a rank missing, or a step that has
failed or outlasts a stop's `notice`, it is an emergency save: the survivors that are furthest write their own parts and
those of all other ranks. Without a survivor, `memory_save` takes over.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from dataclasses import replace

from keepstep.core.actions import RescueCheckpoint, StayForCheckpoint
from keepstep.core.causes import EndCause, RecoveryFault
from keepstep.core.events import CheckpointOffered, StopRequested
from keepstep.core.failure_reports import SCRIPT
from keepstep.core.job.checkpointing import notice
from keepstep.core.job.checkpointing.directory import settings
from keepstep.core.job.checkpointing.memory_save import (
    advance_memory_save,
    begin_memory_save,
    can_save_from_memory,
    end_warm_ups,
)
from keepstep.core.job.checkpointing.saving import (
    open_save,
    request_save,
    running_generation,
    saved_outcome,
    unsaved_outcome,
    why_cannot_save,
)
from keepstep.core.job.protection.copies import has_state
from keepstep.core.job.protection.self_checks import why_check_fails
from keepstep.core.job.restarts_in_place import can_restore, is_warming_up
from keepstep.core.job.stopping import stop_workers
from keepstep.core.state.checkpoints import EmergencySaveOffers, LastSave
from keepstep.core.state.incident import DOUBTFUL_SAVE
from keepstep.core.state.job_state import JobState
from keepstep.core.state.lifecycle import PendingExit
from keepstep.core.state.nodes import AgentConnectionState
from keepstep.core.text import name_ranks


def stop_requested(state: JobState, event: StopRequested, now_s: float) -> None:
    """Stop the job, after a save unless the request is urgent."""
    checkpoints = state.checkpoints
    if event.hard or event.refusal or not (checkpoints.last or can_save(state, may_be_training=True)):
        checkpoints.last = checkpoints.request = None
        stop_workers(state, event, now_s)
    elif checkpoints.last is None or checkpoints.last.restarts or checkpoints.last.ending:
        signal = event.signal or "SIGTERM"
        earlier_save = checkpoints.last
        growth_save = state.resize.take_save()
        reason = f"stopping because {event.reason}" if event.reason else f"stopping on {signal}"
        last = LastSave(
            exit_code=0, reason=reason, signal=signal, stop_reason=event.reason, cause=event.cause
        )
        _begin(state, last, now_s)
        last.step_due_s = now_s + notice.step_wait_s(state)
        # A save after which the job might have restarted becomes the last one.
        if earlier_save is not None:
            last.emergency_save = earlier_save.emergency_save
            last.memory_save = earlier_save.memory_save
            last.needs_replicas = earlier_save.needs_replicas
            last.is_repeat = earlier_save.is_repeat
        elif growth_save is not None:
            checkpoints.set_trigger(growth_save.name, "stop")


def save_to_shrink(state: JobState, reason: str, now_s: float) -> bool:
    """Begin an emergency save, after which `job.resizing` restarts the ranks. Returns False if none is possible."""
    if not can_save(state):
        return False
    # The survivors never train again, so a later controller must not give their peers' ranks to spares.
    state.persist("note", {"about": "shrinking", "reason": reason})
    last = LastSave(exit_code=0, reason=reason, shrinks=True)
    _begin(state, last, now_s)
    _save(state, last, now_s)
    return True


def give_up(
    state: JobState, exit_code: int, reason: str, now_s: float, *, by: str = "", cause: EndCause | None = None
) -> None:
    """End the job, after the survivors have saved the last committed step if they can."""
    if not save_first(state, LastSave(exit_code=exit_code, reason=reason, by=by, cause=cause), now_s):
        state.end(exit_code, reason, now_s, by=by, cause=cause)


def save_before_ending(
    state: JobState, ending: PendingExit, now_s: float, *, needs_replicas: bool = False
) -> bool:
    """Like `save_first`, for a failure of the script."""
    last = LastSave(
        exit_code=ending.exit_code,
        reason=ending.reason,
        by=ending.by,
        ending=ending,
        needs_replicas=needs_replicas,
    )
    return save_first(state, last, now_s)


def save_first(state: JobState, last: LastSave, now_s: float) -> bool:
    """Begin the save before an end or a rollback. If this returns False, there is none, and the caller goes ahead."""
    if state.checkpoints.last is not None:
        return True  # that save decides what follows
    if not can_save(state):
        return False
    _persist(state, last)
    _begin(state, last, now_s)
    _save(state, last, now_s)
    if last.may_not_resume:
        if state.incident is not None:
            state.incident.evidence[DOUBTFUL_SAVE] = True
        state.close_incident(now_s, last.resolution)
    return True


def _persist(state: JobState, last: LastSave) -> None:
    """Keep a later controller from trying to recover, because the survivors never train again."""
    state.persist("note", {"about": "giving_up", "save": last.body()})


def can_save(state: JobState, *, may_be_training: bool = False) -> bool:
    """Return whether the ranks may hold steps that no checkpoint has, and that are not known to be wrong."""
    if state.config.checkpoints is None or state.checkpoints.loading is not None or why_cannot_save(state):
        return False
    if state.lifecycle.restarting or state.lifecycle.finishing or state.lifecycle.pending_exit:
        return False
    if RecoveryFault.LOST_STATE in state.recovery.faults:
        return False
    if may_be_training and state.transparent and state.progress.setup_over:
        return True  # resumed ranks train at once, but only the next heartbeat reports their steps
    return state.committed_steps() > state.start_step


def _begin(state: JobState, last: LastSave, now_s: float) -> None:
    timeout_s = settings(state).timeout_s
    last.until_s = now_s + timeout_s
    state.checkpoints.last = last
    state.stop_waiting()
    state.log(f"{last.reason}: saving a checkpoint first (timeout {timeout_s:.0f} s)", "warning")
    connected = (name for name, node in state.nodes.items() if node.link is AgentConnectionState.CONNECTED)
    if not last.restarts and last.ending is None:
        state.actions.extend(StayForCheckpoint(node=name) for name in connected)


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
    if not last.outcome or last.restarts:
        return
    checkpoints.last = checkpoints.request = None
    if last.signal:
        request = StopRequested(signal=last.signal, reason=last.stop_reason, cause=last.cause)
        stop_workers(state, request, now_s, last.outcome)
        return
    reason = f"{last.reason}; {last.outcome.text}"
    if last.ending is not None:
        until_s = now_s + state.config.exit_wait_s
        state.lifecycle.begin_ending(replace(last.ending, reason=reason, until_s=until_s, follows_save=True))
    else:
        state.close_incident(now_s, last.resolution)
        state.end(last.exit_code, reason, now_s, by=last.by, cause=last.cause)


def _save(state: JobState, last: LastSave, now_s: float) -> None:
    checkpoints, report = state.checkpoints, state.recovery.failure_report
    if last.is_repeat and state.node_health.absent:
        return
    if last.memory_save is not None:
        advance_memory_save(state, last, now_s)
        return
    if last.emergency_save is None:
        running = running_generation(state)
        for save in checkpoints.saves.values():
            # A rank that reports a failure may have missed the barrier, and then never writes its part.
            if save.trigger == "stop" and save.generation == running and (report is None or save.committer):
                # A recovery may still overtake it, and then the step is awaited anew.
                last.step_due_s = now_s + notice.step_wait_s(state)
                return  # it fails if one of its writers is lost
        has_nan = state.newest is not None and state.nan_reports.generation == state.newest.number
        awaits_retry = has_nan or state.exception_retries.pending
        has_failed = state.gone() or report or last.ending or last.rolls_back or awaits_retry
        if not (has_failed or last.is_repeat or _is_only_in_memory(state) or _drop_step(state, last, now_s)):
            request_save(state, now_s, stop=True)
            return
        if last.signal and not last.is_repeat:
            _persist(state, last)
        last.step_due_s = None
        last.emergency_save = EmergencySaveOffers(until_s=now_s + (last.until_s - now_s) / 2)
        _ask(state, last.emergency_save, _survivors(state), now_s)
    emergency_save = last.emergency_save
    if emergency_save.until_s is None:
        return
    if last.signal and now_s >= emergency_save.offers_due_s:
        _drop_silent_ranks(state, last, emergency_save, now_s)
    workers = state.members.workers
    if now_s >= emergency_save.until_s or not any(workers[number].active for number in emergency_save.asked):
        emergency_save.until_s = None
        _assign_writers(state, last, emergency_save, now_s)


def _drop_step(state: JobState, last: LastSave, now_s: float) -> bool:
    """Stop waiting for the running step if it is overdue and not needed. Returns whether that has happened."""
    if last.step_due_s is None or now_s < last.step_due_s:
        return False
    if why := notice.why_step_is_needed(state):
        last.step_due_s = now_s + notice.RECHECK_S
        _log_wait(state, last, f"the save waits for the running step, because {why}")
        return False
    state.log("the running step has not ended in time, so the last committed one is saved", "warning")
    end_warm_ups(state)
    return True


def _drop_silent_ranks(
    state: JobState, last: LastSave, emergency_save: EmergencySaveOffers, now_s: float
) -> None:
    """Treat the ranks that have not answered as missing, unless the save needs them."""
    emergency_save.offers_due_s = now_s + notice.RECHECK_S
    workers = state.members.workers
    silent = sorted(state.member_ranks[n] for n in emergency_save.asked if workers[n].active)
    if not silent:
        return
    offering = [number for number in emergency_save.offers if workers[number].active]
    is_for_agents = not offering and _may_use_memory(state, last, emergency_save)
    text = f"no answer from {name_ranks(silent)}"
    if not is_for_agents and (why := notice.why_silent_ranks_are_needed(state, offering, len(silent))):
        _log_wait(state, last, f"{text}: the save waits, because {why}")
        if not offering:  # no writer needs the other half of the timeout yet
            emergency_save.until_s = last.until_s
        return
    state.log(f"{text}: saving from the other copies", "warning")
    # An offer depends on which ranks are missing, because their mirrors may hold only an earlier step.
    _ask(state, emergency_save, offering, now_s)


def _log_wait(state: JobState, last: LastSave, text: str) -> None:
    if text != last.logged_wait:
        last.logged_wait = text
        state.log(text, "warning")


def _is_only_in_memory(state: JobState) -> bool:
    """Return whether all ranks are warming up, which may take longer than a scheduler waits after its signal."""
    assert state.newest is not None
    if state.newest.donors or state.node_health.absent:
        return False
    are_new = all(is_warming_up(state, n) and not has_state(state, n) for n in state.member_ranks)
    return are_new and can_save_from_memory(state)


def _survivors(state: JobState) -> list[int]:
    """Return the members whose state may be fit for an emergency save."""
    if why_check_fails(state, SCRIPT):
        return []  # a failed step cannot be undone
    workers = state.members.workers
    asked = [n for n in state.member_ranks if workers[n].active and not is_warming_up(state, n)]
    # A rank that has raised has run its `finally` blocks. Only transparent mode keeps its committed state then.
    raised = state.exception_retries.pending.keys() & asked
    if not state.transparent or (len(raised) < len(asked) and can_restore(state, raised)):
        return [number for number in asked if number not in raised]
    return asked


def _ask(state: JobState, emergency_save: EmergencySaveOffers, asked: Collection[int], now_s: float) -> None:
    """Abort the step of these workers, and have them say what they could save without the others."""
    state.checkpoints.request = None
    missing = tuple(sorted(set(range(state.config.world_size)) - {state.member_ranks[n] for n in asked}))
    state.actions.extend(RescueCheckpoint(worker=number, ranks=missing) for number in asked)
    emergency_save.asked = set(asked)
    emergency_save.offers = {}
    emergency_save.offers_due_s = now_s + notice.OFFER_WAIT_S


def step_offered(state: JobState, event: CheckpointOffered, now_s: float) -> None:
    last = state.checkpoints.last
    if last is not None and last.emergency_save is not None and event.worker in last.emergency_save.asked:
        last.emergency_save.asked.remove(event.worker)
        last.emergency_save.offers_due_s = now_s + notice.OFFER_WAIT_S
        if event.step is not None:
            last.emergency_save.offers[event.worker] = (event.step, event.lineage)
        else:
            last.emergency_save.was_declined = True


def _may_use_memory(state: JobState, last: LastSave, emergency_save: EmergencySaveOffers) -> bool:
    trusts_mirrors = not (last.needs_replicas or emergency_save.was_declined)
    return trusts_mirrors and can_save_from_memory(state)


def _assign_writers(
    state: JobState, last: LastSave, emergency_save: EmergencySaveOffers, now_s: float
) -> None:
    """Have the newest step saved. Every rank stored its record of that step before anyone committed it."""
    assert state.newest is not None
    offers = {n: offer for n, offer in emergency_save.offers.items() if state.members.workers[n].active}
    votes = Counter(offers.values())
    best = max(votes, key=lambda offer: (offer[0], votes[offer]), default=None)
    if best is None and _may_use_memory(state, last, emergency_save):
        begin_memory_save(state, last, now_s)
        return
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
            if last.needs_replicas and not replicas:
                state.log(f"rank {rank} may have failed within its update, and has no live replica", "error")
                last.outcome = unsaved_outcome(state)
                return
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
    deadlines: list[float | None] = [0.0 if last.outcome else last.until_s]
    if state.lifecycle.finishing:
        return deadlines
    if last.memory_save is not None:
        deadlines.append(last.memory_save.repeat_s)
    elif last.emergency_save is None:
        deadlines.append(None if last.is_repeat else last.step_due_s)
    elif last.emergency_save.until_s is not None:
        deadlines += [last.emergency_save.until_s, last.emergency_save.offers_due_s if last.signal else None]
    return deadlines
