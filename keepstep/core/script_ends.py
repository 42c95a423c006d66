"""What the script itself brings about: an error of its own, a use that is refused, an end before the last gate."""

from __future__ import annotations

from keepstep.core.events import ScriptFailed, UsageRefused
from keepstep.core.job_state import Ending, JobState
from keepstep.core.losses import USAGE_EXIT_CODE, member_lost
from keepstep.core.membership import Standing
from keepstep.core.observing import observe_hardware
from keepstep.core.reports import learn_published
from keepstep.core.script_events import ScriptEnded
from keepstep.core.spare_checks import rehearsal_failed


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


def usage_refused(state: JobState, event: UsageRefused, now_s: float) -> None:
    """What cannot work in a rank cannot work at all; what a spare rehearses ends only the spare."""
    worker = state.members.workers.get(event.worker)
    if worker is None or state.ending or state.stopping:
        return
    if state.is_member(event.worker) or not state.generations or state.restarting:
        state.end(USAGE_EXIT_CODE, event.message, now_s, by="usage")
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
