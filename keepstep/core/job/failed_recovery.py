"""The fallback after a failure that no spare repairs: restart from the last step, roll back, or end the job.

`choose_fallback` takes the first of these that can give the right result. It serves both modes.
"""

from __future__ import annotations

from collections.abc import Set
from typing import NamedTuple

from keepstep.core.causes import RecoveryFault
from keepstep.core.job.checkpointing.last_save import can_save, save_first
from keepstep.core.job.launch.sizes import smaller_size
from keepstep.core.job.protection.restart_budget import may_restart_all, why_no_budget, why_no_restart
from keepstep.core.job.protection.self_checks import (
    count_lost_steps,
    protection,
    why_not_recovered,
    why_unrecoverable,
)
from keepstep.core.job.startup import advance_startup, restart_all_ranks
from keepstep.core.state.checkpoints import LastSave
from keepstep.core.state.job_state import JobState
from keepstep.core.state.lifecycle import JobPhase


class FallbackFacts(NamedTuple):
    """The job's options.

    Attributes:
        faults: Why its recovery has failed. It is empty if none was tried.
        can_save: The survivors can save steps that no checkpoint has.
        has_checkpoint: Keepstep has saved or loaded one.
        may_roll_back: All ranks may start again now, from that checkpoint or from the script's own.
        has_budget: The restart budget would allow a restart from a new checkpoint.
    """

    faults: Set[RecoveryFault]
    can_save: bool
    has_checkpoint: bool
    may_roll_back: bool
    has_budget: bool


class Fallback(NamedTuple):
    """Whether the last committed step is saved, and whether all ranks then restart instead of ending the job."""

    saves: bool
    restarts: bool


def choose_fallback(facts: FallbackFacts) -> Fallback:
    """Return the cheapest way on that is not known to be wrong."""
    faults = facts.faults
    may_save = facts.can_save and RecoveryFault.LOST_STATE not in faults
    if RecoveryFault.HIDDEN_STATE in faults:
        # Every restart would lack that state too, so only the user can decide to go on.
        return Fallback(saves=may_save, restarts=False)
    if not may_save:
        return Fallback(saves=False, restarts=facts.may_roll_back)
    if RecoveryFault.SNAPSHOT in faults:
        # A new checkpoint would need the same restore, and would take the place of an older one that may work.
        return Fallback(saves=not facts.may_roll_back, restarts=facts.may_roll_back)
    if facts.may_roll_back and not facts.has_checkpoint and faults != {RecoveryFault.REPEATED_STEP}:
        # A resume needs a warm-up, which may be what has failed. A start from the top of the script needs none.
        return Fallback(saves=False, restarts=True)
    return Fallback(saves=True, restarts=facts.may_roll_back or (bool(faults) and facts.has_budget))


def fall_back(state: JobState, why: str, now_s: float) -> None:
    """Handle vacant ranks that no worker will take over, because of `why`."""
    faults = set(state.recovery.faults)
    state.recovery.use_failed_recovery_code()
    if state.verification.why_unrestorable():
        faults.add(RecoveryFault.SNAPSHOT)
    # A model-aware script starts again from its top only if it was protected, and has lost its state nevertheless.
    is_restartable = (
        state.transparent or state.checkpoints.saved_step > 0 or RecoveryFault.LOST_STATE in faults
    )
    may_restart = bool(may_restart_all(state, now_s) or smaller_size(state))
    fallback = choose_fallback(
        FallbackFacts(
            faults=faults,
            can_save=can_save(state) and not why_unrecoverable(state, state.gone()),
            has_checkpoint=state.has_checkpoint,
            may_roll_back=is_restartable and state.incident is not None and may_restart,
            has_budget=why_no_budget(state, now_s) is None,
        )
    )
    death = state.incident.reason if state.incident is not None else "a worker was lost"
    last = LastSave(
        exit_code=state.recovery.last_exit_code or 1,
        reason=f"{death}; {why_not_recovered(state, why)}",
        resolution="unprotected",
        rolls_back=fallback.restarts,
        may_not_resume=RecoveryFault.SNAPSHOT in faults,
    )
    count_lost_steps(state)
    if not fallback.restarts and state.recovery.faults:
        state.log(_describe_choices(state, fallback, now_s), "error")
    if fallback.saves:
        save_first(state, last, now_s)
    elif fallback.restarts:
        restart(state, "rollback", last.reason, now_s)
    else:
        # The log may have announced a restart from the script's checkpoint.
        rejection = state.script_restarts.saves and why_no_restart(state, now_s)
        state.close_incident(now_s, last.resolution)
        state.end(last.exit_code, f"{last.reason}; {rejection}" if rejection else last.reason, now_s)


def _describe_choices(state: JobState, fallback: Fallback, now_s: float) -> str:
    """Tell the user of a job that ends after a failed recovery what is left to do."""
    if RecoveryFault.HIDDEN_STATE in state.recovery.faults:
        text = "no restart would restore this exactly, so the job ends. Remove the cause"
        if fallback.saves or state.has_checkpoint:
            return f"{text}, or start the job again to continue from its checkpoint with another result"
        return f"{text}, or pass --checkpoint-dir so that such a job can be continued"
    if state.config.checkpoints is None:
        return (
            "the job ends, because it has no checkpoint to return to. Pass --checkpoint-dir, or --max-restarts "
            "if the script loads a checkpoint of its own"
        )
    why = why_no_budget(state, now_s) or "it has no earlier checkpoint"
    return f"the job ends, because {why}. Start it again to continue from what it has saved"


def restart_after_saving(state: JobState, reason: str, why: str, now_s: float) -> None:
    """Restart all ranks although they are alive. `why` says why no further generation is tried."""
    count_lost_steps(state)
    if protection(state).on:
        state.recovery.give_up_generations()
    last = LastSave(
        exit_code=state.recovery.last_exit_code or 1,
        reason=f"{reason}; {why_not_recovered(state, why)}",
        rolls_back=bool(why_no_budget(state, now_s) is None or smaller_size(state)),
    )
    if not save_first(state, last, now_s):
        restart(state, "rollback", last.reason, now_s)


def roll_back_if_saved(state: JobState, now_s: float) -> None:
    """Restart all ranks once the save before a rollback is over, whether or not it has succeeded."""
    last = state.checkpoints.last
    if last is None or not (last.rolls_back and last.outcome):
        return
    state.checkpoints.clear_last_save()
    if state.phase is not JobPhase.RUNNING:
        return
    if state.incident is None:  # late reports of the ranks have closed it
        state.open_incident("complaint", last.reason, now_s, None, None)
    state.recovery.use_failed_recovery_code()
    if RecoveryFault.HIDDEN_STATE in state.recovery.faults:  # reported during the save
        state.close_incident(now_s, last.resolution)
        state.end(last.exit_code, f"{state.recovery.unrestorable}; {last.outcome.text}", now_s)
        return
    is_free = state.outage is not None and state.outage.restarts_all and state.has_checkpoint
    restart_all_ranks(state, "rollback", last.reason, now_s, counted=not is_free)


def restart(state: JobState, resolution: str, reason: str, now_s: float, *, counted: bool = True) -> None:
    """Restart all ranks, unless the restart budget is exhausted."""
    restart_all_ranks(state, resolution, reason, now_s, counted=counted)
    if state.phase is not JobPhase.OVER and state.lifecycle.ending is None:
        advance_startup(state, now_s)
