"""Track ranks whose per-rank state has no backup on another node.

An outage is logged once and shown in the status while it lasts. Training continues.
"""

from __future__ import annotations

from keepstep.core.events import BackupMissed, BackupRegained
from keepstep.core.state.job_state import JobState


def backup_missed(state: JobState, event: BackupMissed) -> None:
    """Record that a rank committed a step without an acknowledgement from its backup node."""
    if not state.is_member(event.worker) or event.worker in state.protection.missing_backups:
        return
    begins = not _any_backup_is_missing(state)
    state.protection.missing_backups[event.worker] = event.reason
    if begins:
        outcome = "be impossible" if state.transparent else "not be bit-exact"  # the record is its snapshot
        state.log(
            f"the per-rank state of {state.name(event.worker)} has no backup ({event.reason}): "
            f"training continues, but recovery from losing its node would {outcome}",
            "warning",
        )


def backup_regained(state: JobState, event: BackupRegained) -> None:
    """Record that a worker's backups are acknowledged again."""
    if state.protection.missing_backups.pop(event.worker, None) is not None and not _any_backup_is_missing(
        state
    ):
        state.log("the per-rank state of all ranks is backed up again")


def _any_backup_is_missing(state: JobState) -> bool:
    donors = () if state.newest is None else state.newest.donors
    return any(
        worker in state.member_ranks and worker not in donors for worker in state.protection.missing_backups
    )


def ranks_without_backup(state: JobState) -> list[int]:
    """Return the ranks whose newest state records no backup node has acknowledged."""
    newest = state.newest
    if newest is None or not state.protection.missing_backups:
        return []
    return [rank for rank, worker in enumerate(newest.ranks) if worker in state.protection.missing_backups]
