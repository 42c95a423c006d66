"""Log what the job is waiting for, and enforce the timeout."""

from __future__ import annotations

from keepstep.core.job.checkpointing.last_save import give_up
from keepstep.core.state.job_state import JobState, Waiting
from keepstep.exit_codes import EXIT_TEMPFAIL

MIN_LOG_INTERVAL_S = 1.0
_NO_DIGITS = str.maketrans("", "", "0123456789")


def wait_for(
    state: JobState, what: str, now_s: float, *, times_out: bool, skip_first_log: bool = False
) -> None:
    """Log a wait now and periodically. If `times_out` is True, end the job after `spare_timeout_s`."""
    config = state.config
    until_s = now_s + config.spare_timeout_s if times_out else None
    limit = f" (timeout {config.spare_timeout_s:.0f} s)" if times_out else ""
    if state.waiting is None:
        state.waiting = Waiting(
            what=what, since_s=now_s, next_log_s=now_s + config.wait_log_interval_s, until_s=until_s
        )
        if not skip_first_log:
            state.log(f"waiting for {what}{limit}", "warning")
            state.waiting.logged_s = now_s
        if until_s is None or until_s > now_s:
            return
    waiting = state.waiting
    if times_out != (waiting.until_s is not None):
        waiting.until_s = until_s
    if what != waiting.what:
        # Log a change immediately, but rate-limit changed counts: a thousand nodes may join at once.
        counts = _without_numbers(what) == _without_numbers(waiting.what)
        waiting.what = what
        if skip_first_log:
            pass
        elif counts and now_s < waiting.logged_s + MIN_LOG_INTERVAL_S:
            waiting.next_log_s = min(waiting.next_log_s, waiting.logged_s + MIN_LOG_INTERVAL_S)
        else:
            state.log(f"waiting for {what}{limit}", "warning")
            waiting.logged_s = now_s
    waited_s = now_s - waiting.since_s
    if waiting.until_s is not None and now_s >= waiting.until_s:
        give_up(state, EXIT_TEMPFAIL, f"timed out after {waited_s:.0f} s waiting for {what}", now_s)
    elif now_s >= waiting.next_log_s:
        state.log(f"still waiting for {what} after {waited_s:.0f} s{limit}", "warning")
        waiting.logged_s, waiting.next_log_s = now_s, now_s + config.wait_log_interval_s


def _without_numbers(text: str) -> str:
    return text.translate(_NO_DIGITS)


def waiting_deadlines(state: JobState) -> list[float | None]:
    """Return the times of the next log line and of the timeout."""
    return [state.waiting.next_log_s, state.waiting.until_s] if state.waiting is not None else []


def refill_later(state: JobState, now_s: float) -> None:
    """Schedule starting new spares, which happens only after training has resumed."""
    if state.spare_pool.refill_at_s is None:
        state.spare_pool.schedule_refill(now_s + state.config.refill_delay_s)
