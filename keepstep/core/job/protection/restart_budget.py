"""The restart budget: it stops a crash loop, and is renewed by a period of healthy training.

An explicit limit counts every worker started for lack of a spare. The default budget counts recoveries, so that
the eight workers of a lost node count once, and is renewed sooner. Either counts a failure once with the peers that it
has broken.
"""

from __future__ import annotations

from keepstep.core.job.protection.script_restarts import NEEDS_FLAG, why_no_script_restart
from keepstep.core.job.protection.self_checks import protection
from keepstep.core.state.job_state import JobState
from keepstep.core.state.recovery import DEFAULT_HEALTHY_S, DEFAULT_HEALTHY_STEPS


def renew_budget(state: JobState, now_s: float) -> None:
    """Reset the count if the job has trained long enough since the last restart."""
    restarts = state.restarts
    if not state.config.default_restart_budget:
        restarts.forget(state.progress.published, now_s)
    elif (
        now_s >= restarts.last_s + DEFAULT_HEALTHY_S
        and state.progress.published >= restarts.last_step + DEFAULT_HEALTHY_STEPS
    ):
        # Spares that failed to start long ago must not prevent a new attempt either.
        restarts.counted = state.restarts.start_failures = 0


def may_restart_all(state: JobState, now_s: float) -> bool:
    """Return whether all ranks may start again, from a checkpoint or the top of the script."""
    return why_no_restart(state, now_s) is None


def why_no_restart(state: JobState, now_s: float) -> str | None:
    """Return why all ranks may not start again, or None."""
    renew_budget(state, now_s)
    if needs_own_checkpoint(state):
        if protection(state).on and state.progress.setup_over:
            return f"as under torchrun, {NEEDS_FLAG}"
        return why_no_script_restart(state, now_s)
    return why_no_budget(state, now_s)


def why_no_budget(state: JobState, now_s: float) -> str | None:
    """Return why all ranks may not start again even from a checkpoint, or None."""
    renew_budget(state, now_s)
    config = state.config
    if state.restarts.counted < config.max_restarts or config.observe:
        return None
    return f"the job has already been restarted {state.restarts.counted} times (max restarts {config.max_restarts})"


def needs_own_checkpoint(state: JobState) -> bool:
    """Return whether all ranks may restart only if the script loads a checkpoint of its own.

    An unmodified script may not expect to start again from step 0, unless the user has given --max-restarts.
    """
    return state.transparent and state.config.default_restart_budget and not state.has_checkpoint


def may_start_worker(state: JobState) -> bool:
    """Return whether the budget allows starting a worker for a vacant rank."""
    has_budget = state.restarts.counted < state.config.max_restarts
    return has_budget or state.early_warm_ups.discarded > 0 or _start_is_free(state)


def may_start_workers(state: JobState, count: int) -> bool:
    """Return whether the budget allows starting `count` workers for one recovery."""
    count -= state.early_warm_ups.discarded
    if count <= 0 or state.outage is not None or state.gpus.has_unused_slots:
        return True
    if _counts_recoveries(state):
        return state.restarts.counted < state.config.max_restarts or _start_is_free(state)
    return state.restarts.counted + count <= state.config.max_restarts


def count_worker_start(state: JobState, now_s: float) -> None:
    """Charge the budget for a worker started for a vacant rank."""
    if state.early_warm_ups.worker_started():
        return
    if _start_is_free(state):
        state.restarts.total += 1
    else:
        state.restarts.note(state.progress.published, now_s)
        state.restarts.last_recovery = len(state.generations)


def _start_is_free(state: JobState) -> bool:
    if state.outage is not None:
        return True  # the worker stands in for one that has failed on storage
    if state.gpus.has_unused_slots:
        return True  # it stands in for a spare that the user has asked for
    return state.restarts.last_recovery == len(state.generations) and _counts_recoveries(state)


def _counts_recoveries(state: JobState) -> bool:
    victims = [] if state.incident is None else state.incident.victims
    return state.config.default_restart_budget or any(victim.may_follow_peer for victim in victims)
