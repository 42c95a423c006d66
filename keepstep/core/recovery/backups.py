"""Track ranks whose per-rank state has no backup on another node.

An outage is logged once and shown in the status while it lasts. Training continues.
"""

from __future__ import annotations

from keepstep.core.events import BackupMissed, BackupRegained
from keepstep.core.state.job_state import JobState


def keeper_missed(state: JobState, event: BackupMissed) -> None:
    """Record that a rank committed a step without an acknowledgement from its backup node."""
    if not state.is_member(event.worker) or event.worker in state.unkept:
        return
    begins = not unkept_ranks(state)
    state.unkept[event.worker] = event.reason
    if begins:
        state.say(
            f"the per-rank state of {state.name(event.worker)} has no backup ({event.reason}): "
            "training continues, but recovery from losing its node would not be bit-exact",
            "warning",
        )


def keeper_regained(state: JobState, event: BackupRegained) -> None:
    """Record that a worker's backups are acknowledged again."""
    if state.unkept.pop(event.worker, None) is not None and not unkept_ranks(state):
        state.say("the per-rank state of all ranks is backed up again")


def unkept_ranks(state: JobState) -> list[int]:
    """Return the ranks whose newest state records no backup node has acknowledged."""
    newest = state.newest
    if newest is None or not state.unkept:
        return []
    return [rank for rank, worker in enumerate(newest.ranks) if worker in state.unkept]
