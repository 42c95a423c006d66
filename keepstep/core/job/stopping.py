"""Stop all workers of a job that was told to stop."""

from __future__ import annotations

import signal
from dataclasses import replace

from keepstep.core.events import StopRequested
from keepstep.core.state.checkpoints import LastSaveOutcome
from keepstep.core.state.job_state import JobState
from keepstep.core.state.lifecycle import PendingExit
from keepstep.exit_codes import EXIT_USAGE

STOP_EXIT_CODES = {one.name: 128 + one.value for one in signal.Signals}


def stop_workers(
    state: JobState, event: StopRequested, now_s: float, outcome: LastSaveOutcome | None = None
) -> None:
    """Forward the signal, or escalate an earlier stop. `outcome` describes the save that preceded it."""
    stop = state.lifecycle.stopping
    if stop is not None and not event.hard:
        return
    grace_s = 0.0 if event.hard else state.config.stop_grace_s
    until_s = now_s + grace_s + state.config.exit_wait_s
    if stop is not None:
        stop = replace(stop, until_s=until_s)
    elif event.refusal:
        stop = PendingExit(
            exit_code=EXIT_USAGE, reason=event.refusal, until_s=until_s, by="usage", cause=event.cause
        )
    else:
        code = STOP_EXIT_CODES.get(event.signal, 143)
        reason = f"stopped because {event.reason}" if event.reason else f"stopped by {event.signal}"
        reason += f"; {outcome.text}" if outcome else ""
        stop = PendingExit(
            exit_code=code,
            reason=reason,
            until_s=until_s,
            by="stop",
            signal=event.signal,
            cause=event.cause,
            save_failed=outcome is not None and not outcome.is_saved,
        )
    state.lifecycle.begin_stopping(stop)
    for worker in state.members.alive():
        state.kill(worker.number, stop.reason, grace_s, event.signal or "SIGTERM")
