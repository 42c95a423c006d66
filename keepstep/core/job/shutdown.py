"""How a job comes to its end: stopped, failed, or all ranks through their last gate.

What the script itself brings about: an error of its own, a use that is refused, an end before the last gate.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from keepstep.core.detection.step_mismatch import diagnose_truncation
from keepstep.core.events import ScriptEnded, ScriptFailed, UsageRejected, WorkerFinished
from keepstep.core.job.observe_mode import observe_hardware
from keepstep.core.job.progress import learn_published
from keepstep.core.process_status import exit_code_of, say_status
from keepstep.core.recovery.worker_loss import member_lost
from keepstep.core.scheduling.spare_checks import rehearsal_failed
from keepstep.core.state.job_state import Ending, JobState
from keepstep.core.state.membership import Standing, Worker
from keepstep.exit_codes import EXIT_USAGE

LEFT_THE_LOOP = "DONE"  # the page's name for it
CURE = " (work handed to run.finish() is protected: a replacement does it)"


def pursue_end(state: JobState, now_s: float) -> None:
    if (stopping := state.stopping) is not None:
        if now_s >= stopping.until_s or not state.members.alive():
            state.end(stopping.exit_code, stopping.reason, now_s, by=stopping.by)
        else:
            _release_survivors(state)
        return
    ending = state.ending
    assert ending is not None
    awaited = state.members.workers.get(ending.awaits) if ending.awaits is not None else None
    if awaited is not None and not awaited.alive:
        code = exit_code_of(awaited.status) or ending.exit_code
        state.end(code, ending.reason, now_s, by=ending.by)
    elif now_s >= ending.until_s or (awaited is None and _others_have_decided(state)):
        state.end(ending.exit_code, ending.reason, now_s, by=ending.by)


def _release_survivors(state: JobState) -> None:
    """A stopping job replaces no rank: once one has exited, the others must not wait for it until SIGKILL."""
    if state.newest is None or state.restarting:
        return
    ranks = [state.members.workers[number] for number in state.newest.ranks]
    survivors = tuple(worker.number for worker in ranks if worker.alive and not worker.released)
    if survivors and not all(worker.alive for worker in ranks):
        state.release(survivors, abort=False)


def _others_have_decided(state: JobState) -> bool:
    """A rank has ended itself: the others have as well, or one misses it in a collective and so goes on."""
    assert state.newest is not None
    workers = state.members.workers
    return state.complaint is not None or not any(workers[number].alive for number in state.newest.ranks)


def begin_finish(state: JobState, event: WorkerFinished, now_s: float) -> None:
    """One has passed the last gate and come to the script's end: every rank holds the last step."""
    assert state.newest is not None
    state.finishing, state.final_step = True, event.step
    if state.incident is not None and event.generation is not None and event.generation < state.newest.number:
        # It will not be repaired: who left the loop in an older generation does not come back.
        for victim in state.incident.victims:
            state.cut_short.setdefault(victim.rank, victim.worker)
    cut_short = {str(rank): worker for rank, worker in state.cut_short.items()}
    state.persist("note", {"about": "finished", "step": event.step, "cut_short": cut_short})
    state.say(f"all {event.step or ''} steps are finished".replace("  ", " "))
    idle = [w.number for w in state.members.useful() if w.number not in state.newest.members]
    others = [number for number in state.newest.members if number != event.worker]
    in_need = others if state.incident is not None or state.complaint is not None else []
    leaving = tuple(sorted([*idle, *(n for n in in_need if state.members.workers[n].useful)]))
    if leaving:
        state.release(leaving)
    state.close_incident(now_s, "after_training" if state.cut_short else None)


def _release_late(state: JobState, players: Sequence[Worker], now_s: float) -> None:
    """Whoever is still in the last gate may wait for those who have left: nobody has to."""
    late = [w for w in players if w.useful and not w.finished and not w.released]
    if not late:
        state.release_at_s = None
    elif state.release_at_s is None:
        state.release_at_s = now_s + state.config.finish_grace_s
    elif now_s >= state.release_at_s:
        state.release_at_s = None
        state.release(tuple(sorted(worker.number for worker in late)))


def everybody_left(state: JobState) -> bool:
    """Every member ended by itself with status 0, though none said that it had finished."""
    if state.restarting or state.newest is None:
        return False
    workers = state.members.workers
    return all(not workers[number].alive and workers[number].status == 0 for number in state.newest.ranks)


def pursue_finish(state: JobState, now_s: float) -> None:
    assert state.newest is not None
    players = [state.members.workers[number] for number in state.newest.ranks]
    everybody = [*players, *(state.members.workers[number] for number in state.cut_short.values())]
    if any(worker.alive for worker in everybody):
        _release_late(state, players, now_s)
        return
    state.release_at_s = None
    if any(worker.status is None for worker in everybody):
        # Its agent still has to say how it ended.
        if state.status_until_s is None:
            state.status_until_s = now_s + state.config.exit_wait_s
        if now_s < state.status_until_s:
            return
    if state.final_step and (mismatch := diagnose_truncation(players, state.final_step)):
        state.end(EXIT_USAGE, mismatch, now_s, by="usage")
        return
    ends = [_end_of(state, rank) for rank in range(len(players))]
    failed = [end for end in ends if end.exit_code]
    for end in ends:
        if end.text and not end.exit_code:
            state.say(f"{end.text}; every step is committed, so this is no failure", "warning")
    if not failed:
        state.end(0, "all ranks have finished", now_s)
        return
    told = "; ".join(end.text for end in failed)
    cure = CURE if any(end.curable for end in failed) else ""
    reason = f"training is complete, all {state.final_step or ''} steps are committed on every rank, but {told}{cure}"
    state.end(failed[0].exit_code, reason.replace("  ", " "), now_s)


@dataclass(frozen=True, slots=True, kw_only=True)
class _End:
    """How a rank's last player ended, in words where there is something to say."""

    exit_code: int = 0
    text: str = ""
    curable: bool = False  # by `run.finish`


def _end_of(state: JobState, rank: int) -> _End:
    """What a rank does after its loop is the script's own: whether it was done tells the exit code.

    Only rank 0 is taken to have something to do there when it had not left its last gate: a script that
    saves on every rank says so by dying in it.
    """
    assert state.newest is not None
    worker = state.members.workers[state.cut_short.get(rank, state.newest.ranks[rank])]
    code = exit_code_of(worker.status)
    if not code:
        return _End()
    who = f"rank {rank} (worker {worker.number}) {say_status(worker.status)}"
    if worker.finished:
        return _End(exit_code=code, text=f"{who} after the end of its loop")
    if worker.phase == LEFT_THE_LOOP:
        return _End(
            exit_code=code,
            text=f"{who} in what the script does after its loop: that may be missing or half done",
            curable=True,
        )
    where = "in its last gate" if worker.phase else "after its last step"
    text = f"{who} {where}: what the script does there after its loop was not done"
    return _End(exit_code=code if rank == 0 else 0, text=text, curable=True)


def script_failed(state: JobState, event: ScriptFailed, now_s: float) -> None:
    """An error of the script ends the job, one of the machine is a death."""
    worker = state.members.workers.get(event.worker)
    if worker is None or state.ending or state.stopping or worker.standing is Standing.EXITED:
        return
    if state.restarting and not worker.useful:
        return  # it is being killed for the restart, and so are its peers
    name = state.name(event.worker)
    state.say(f"{name}: {event.summary}\n{event.traceback}".rstrip(), "error")
    worker.step = max(worker.step, event.step)
    learn_published(state, event.worker, event.published)
    if state.is_member(event.worker):
        if event.hardware and state.config.observe and not state.finishing:
            observe_hardware(state, worker, event.summary, now_s)
        elif event.hardware and not state.finishing:
            if worker.useful:
                text = f"failed with a machine's error ({event.summary})"
                member_lost(state, worker, "hardware", text, now_s, None, event.summary)
                state.kill(event.worker, event.summary)
            return
    elif state.generations and not state.restarting:
        state.say(f"{name} failed while it rehearsed; it is replaced, no rank is touched", "warning")
        state.kill(event.worker, event.summary)
        return
    where = f" at step {worker.step}" if state.is_member(event.worker) else ""
    culprit, by = ("Keepstep", "keepstep") if event.internal else ("the script", "script")
    reason = f"{culprit} failed in {name}{where}: {event.summary}"
    until_s = now_s + state.config.exit_wait_s
    state.ending = Ending(exit_code=1, reason=reason, until_s=until_s, awaits=event.worker, by=by)


def usage_refused(state: JobState, event: UsageRejected, now_s: float) -> None:
    """What cannot work in a rank cannot work at all; what a spare rehearses ends only the spare."""
    worker = state.members.workers.get(event.worker)
    if worker is None or state.ending or state.stopping:
        return
    if state.is_member(event.worker) or not state.generations or state.restarting:
        state.end(EXIT_USAGE, event.message, now_s, by="usage")
    elif worker.useful:
        state.say(f"{state.name(event.worker)}: {event.message}", "warning")
        if worker.standing is Standing.STARTING:
            state.start_failures += 1
        elif worker.standing is Standing.PARKED:
            rehearsal_failed(state)
        state.kill(event.worker, event.message)


def script_ended(state: JobState, event: ScriptEnded, now_s: float) -> None:
    """A rank's process is about to exit by itself, and its status will say what that means (`process_lost`).

    Its connections end before it does: who complains of that waits for the status, too.
    """
    worker = state.members.workers.get(event.worker)
    if worker is None or not worker.useful or not state.is_member(event.worker) or state.finishing:
        return
    worker.step = max(worker.step, event.step)
    learn_published(state, event.worker, event.published)
    state.own_ends[event.worker] = event.refusal
    if state.complaint is not None:
        state.complaint.until_s = now_s + state.config.exit_wait_s
