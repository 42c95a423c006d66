"""Decide when a survivor may abort NCCL early, whether its tensors still count, and when it restarts instead.

An abort frees a GPU that waits for a lost peer, but it gives invalid data to the queued kernels of all survivors.
The callers gather the facts and execute the actions:

- `transparent/takeover/early_abort.py`: the consents, the deadlines of a blocked GPU, and `why_damaged`.
- `transparent/tensors/serving/source.py`: `after_copy`.
- `worker/session/watchers/nccl_monitor.py`, in both modes: `after_failed_abort`.

The model check (`tests/model/mirrors/one_queue.py`) calls the rules for consents and damaged tensors.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from keepstep.core.types import Generation
from keepstep.core.worker.takeover import Restart
from keepstep.exit_codes import EXIT_PEER_LOST

_WITHOUT_TENSORS = "this rank restarts without the tensors on its GPU"


@dataclass(frozen=True, slots=True)
class OfferAgain:
    """Reject a target's copy, and offer the tensors again."""


@dataclass(frozen=True, slots=True)
class ExitAsFailed:
    """Exit without asking for a restart in place. The controller decides what follows."""

    reason: str

    @property
    def exit_status(self) -> int:
        return EXIT_PEER_LOST


# ---- consents -----------------------------------------------------------------------------------


def is_script_exposed(*, has_bypassed_log: bool, has_entered_barrier: bool) -> bool:
    """Return whether the script could compute with the output of an aborted collective.

    Such a script must be stopped permanently before its rank consents.

    Args:
        has_bypassed_log: A collective of this step segment may have run on the script's own tensors. The others
            cannot reach the script, because the log is frozen.
    """
    # A rank that has entered the commit barrier has seen all its collectives succeed.
    return has_bypassed_log and not has_entered_barrier


def consents_without_request(*, is_exposed: bool) -> bool:
    """Return whether a survivor consents as soon as its log is frozen. Otherwise it waits until a peer asks."""
    # Once an exposed rank has consented, its tensors count only with checksums. For any other, it costs nothing.
    return not is_exposed


def have_all_consented(consents: int, generation: Generation, old: Generation) -> bool:
    """Return whether the communicators of `old` may be aborted, given the number of consents in `generation`."""
    # The invalid data can reach every rank of `old`, also one that is now a donor. A lost one cannot answer.
    survivors = set(generation.members).intersection(old.ranks)
    return consents >= len(survivors)


# ---- damaged tensors ----------------------------------------------------------------------------


def why_damaged(*, matches_checksums: bool | None, expects_abort: bool) -> str | None:
    """Return why an exposed rank must not stash, save or serve the tensors that it has just read.

    Args:
        matches_checksums: Whether they are as right after the last update. None if that left no checksums.
        expects_abort: The rank has aborted NCCL, or has consented to an abort.
    """
    if matches_checksums is None:
        # A collective or a custom kernel may have written invalid data to the weights, and nothing would show it.
        reason = "NCCL had to be aborted, and the last update left no checksums to check the tensors against"
        return reason if expects_abort else None
    return None if matches_checksums else "the tensors no longer have the checksums of the last update"


def after_copy(
    *, is_offer_valid: bool, damage_reason: Callable[[], str | None]
) -> OfferAgain | Restart | None:
    """Return None if a source may confirm the copy that a target has made of its tensors.

    Args:
        is_offer_valid: The script has written no tensor that was served from its live memory.
        damage_reason: The result of `why_damaged`, for which the source reads all its tensors.
    """
    # The script's own write is no damage, but it could fail the checksums. The next copy is checked instead.
    if not is_offer_valid:
        return OfferAgain()
    reason = damage_reason()
    if reason is None:
        return None
    # As long as this worker votes, the recovery plans would name it as a source again.
    return Restart(f"it cannot serve its state: {reason}")


# ---- deadlines ----------------------------------------------------------------------------------


def while_awaiting_consents(*, blocked_s: float, limit_s: float) -> Restart | None:
    """Give up the tensors of a blocked GPU, because an abort without all consents could corrupt a peer."""
    if blocked_s > limit_s:
        reason = f"not all other ranks were ready for an abort of NCCL within {limit_s:g} s"
        return Restart(f"{_WITHOUT_TENSORS}: {reason}")
    return None


def after_early_abort(*, blocked_s: float, limit_s: float) -> Restart | None:
    """Give up the tensors of a GPU that the abort has not freed, because all other ranks wait for this one."""
    if blocked_s > limit_s:
        return Restart(f"{_WITHOUT_TENSORS}: it is still blocked {limit_s:g} s after NCCL was aborted")
    return None


def after_failed_abort(
    *, limit_s: float, is_launching: bool, is_step_aborted: bool, is_observing: bool, is_released: bool
) -> Restart | ExitAsFailed:
    """Choose the exit of a worker whose communicators could not be aborted within `limit_s`.

    Args:
        is_launching: One of its threads is blocked in the launch of a collective.
        is_step_aborted: A failure has interrupted its collectives.
        is_observing: The job is not protected.
        is_released: The job has finished.
    """
    # Nothing explains the delay, so this worker's own GPU or driver may be at fault.
    if not is_launching:
        return ExitAsFailed(f"aborting NCCL took more than {limit_s:g} s")
    # The launch only waits for a lost peer, so the rank needs no spare. But only a recovery restores a successor.
    reason = "an NCCL launch is blocked, which PyTorch cannot interrupt"
    is_recovering = is_step_aborted and not (is_observing or is_released)
    return Restart(reason) if is_recovering else ExitAsFailed(reason)
