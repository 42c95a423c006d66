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
    """Return the ranks whose newest state records no responding backup node has acknowledged."""
    missing = set(state.protection.missing_backups)
    for node in _nodes_with_suspect_backups(state):
        missing.update(worker.number for worker in state.members.of_node(node))
    if state.newest is None or not missing:
        return []
    return [rank for rank, worker in enumerate(state.newest.ranks) if worker in missing]


def _nodes_with_suspect_backups(state: JobState) -> list[str]:
    """Return the nodes none of whose backup nodes responds. Their ranks notice that only at the next step."""
    suspected = state.node_health.suspected
    second = state.protection.second_backup_nodes
    return [
        node
        for node, first in state.protection.backup_nodes.items()
        if first in suspected and second.get(node, first) in suspected
    ]
