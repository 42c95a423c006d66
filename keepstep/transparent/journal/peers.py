"""The file operations of other ranks that a replacement must not see yet.

A script often lets all ranks look at some files, and one rank change them after a barrier. The lost rank has looked
before that change, so its replacement must find the old files until it has reached the same barrier. To that end, each
operation carries the number of `meetings` since the commit point: the collectives on the host in which all ranks take part.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Sequence

from keepstep.transparent.journal.operations import (
    CREATIONS,
    NEED_PATH,
    Effect,
    FileOperation,
    SegmentJournal,
)
from keepstep.transparent.sandbox.history import host_identity
from keepstep.transparent.undo.storage import MountTable

# One of the first ranks tidies up the files in nearly every script, and all others may be replacements that ask.
_SHARING_RANKS = 8
_MAX_SHARED_BYTES = 8 << 20
_MAX_FETCHED_BYTES = 256 << 20  # of one journal, by all ranks together
_EFFECTS = NEED_PATH | CREATIONS | {Effect.WRITE}


def journal_to_share(pages: Sequence[bytes], rank: int, world_size: int) -> bytes:
    """Return a rank's journal if the replacements of other ranks need it, or else nothing."""
    data = b"".join(pages) if rank < _SHARING_RANKS else b""
    if len(data) > min(_MAX_SHARED_BYTES, _MAX_FETCHED_BYTES // world_size):
        return b""
    return data if any(map(_follows_meeting, SegmentJournal.decode([data]).operations)) else b""


def peer_operations(journals: Iterable[bytes]) -> list[FileOperation]:
    """Return the operations in shared journals that have changed files of this node, in order."""
    mounts = MountTable()
    operations = []
    for data in journals:
        journal = SegmentJournal.decode([data])
        is_local = journal.host == host_identity()
        operations += [
            operation
            for operation in filter(_follows_meeting, journal.operations)
            if is_local or mounts.is_shared(operation.victim)
        ]
    return sorted(operations, key=lambda operation: operation.meetings)


def merged(first: Iterable[FileOperation], second: Iterable[FileOperation]) -> list[FileOperation]:
    """Keep the order of both. Between two meetings the true one is unknown, and those of `first` come first."""
    return list(heapq.merge(first, second, key=lambda operation: operation.meetings))


def _follows_meeting(operation: FileOperation) -> bool:
    return operation.meetings > 0 and operation.effect in _EFFECTS and operation.error == 0
