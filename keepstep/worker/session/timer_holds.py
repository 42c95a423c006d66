"""`watch_holds`: tells the script's timers when Keepstep keeps a worker's script from running."""

from __future__ import annotations

import functools

from keepstep.wire.memory.shared_memory import Phase, WaitsFor
from keepstep.worker.groups.status import ScriptPlace
from keepstep.worker.process.timers import patches
from keepstep.worker.process.timers.table import TimerHold, script_timers
from keepstep.worker.session.progress import LoopProgress
from keepstep.worker.session.session import Session
from keepstep.worker.session.timeouts import timeout_s


def watch_holds(session: Session, progress: LoopProgress, *, waits_out_failures: bool) -> None:
    """Let the timers follow the session's state.

    Args:
        waits_out_failures: Whether the script's collectives stay pending after a failure, until it is recovered.
    """
    patches.install()  # a model-aware rank may have been started without Keepstep's runner
    script_timers.watch(
        functools.partial(current_hold, session, progress, waits_out_failures=waits_out_failures),
        functools.partial(timeout_s, session, "stall"),
    )


def current_hold(session: Session, progress: LoopProgress, *, waits_out_failures: bool) -> TimerHold:
    """Return which timers must not fire now. This takes no lock, and its caller soon asks again."""
    groups = session.groups
    phase = session.segment.phase
    if phase in (Phase.WAITING, Phase.PARKED):
        return TimerHold.ALL
    if not session.joined:
        # A migration's target warms up with whatever CPU time the ranks leave it.
        is_background = session.prepare is not None and session.announced is None
        return TimerHold.ALL if is_background else TimerHold.NONE
    if groups.observing or session.released:
        return TimerHold.NONE
    if waits_out_failures and groups.aborted:
        return TimerHold.ALL
    # A restart of all ranks is due to report its first step too, but repeats nothing that another rank waits for.
    generation = session.machine.generation
    is_resuming = progress.resumption_due and generation is not None and not generation.fresh
    # Keepstep may still hold another rank. Only the wait for it counts, so that a hang of this one is noticed.
    if is_resuming or session.checkpoints.last_saved_step == session.segment.step:
        # Only transparent mode can tell without asking PyTorch, which is left to the slower `StallWatch`.
        is_pending = waits_out_failures and groups.any_pending()
        is_stalled = session.segment.wait.waits_for in (WaitsFor.PEERS, WaitsFor.COLLECTIVE)
        if phase is Phase.GATE or is_pending or is_stalled:
            return TimerHold.ALL
    if phase is Phase.GATE and groups.place is ScriptPlace.CLOSING:  # as for rank 0's `run.finish()`
        return TimerHold.ALL
    return TimerHold.LIMITS if is_resuming else TimerHold.NONE
