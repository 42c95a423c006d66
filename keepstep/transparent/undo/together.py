"""`undo_together`: all ranks return the script's files to one step, with a single writer for each file.

1. Each rank sends its changes to rank 0. Once all have, none of them is writing.
2. Rank 0 keeps the changes on shared storage, and sends those on a node's own disks to that node's lowest rank.
3. These ranks change the files. All ranks then meet, so that none opens a file before it is in place.

If a rank fails, the others get an error of the store. The next try finds the same changes, and what was done is not
done twice.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from keepstep.core.timeouts import MAX_TIMEOUT_S
from keepstep.transparent.sandbox import paths
from keepstep.transparent.undo import storage
from keepstep.transparent.undo.file_undo import UndoResult
from keepstep.transparent.undo.past_changes import RankChanges
from keepstep.worker.groups.exchange import CombinedExchange
from keepstep.worker.groups.store import AgentStore

MAX_GONE = 200
_MAX_REFRESHED_DIRECTORIES = 64
_PIECE_BYTES = 8 << 20


@dataclass(slots=True)
class JointUndo:
    """A rank's view of the result.

    Attributes:
        own: What this rank has done.
        gone: The `stamp_of` each file, of all ranks, whose old version exists no more.
        attempts, warnings: Those of all ranks' changes. Only rank 0 has them.
    """

    own: UndoResult = field(default_factory=UndoResult)
    gone: dict[str, Sequence[int]] = field(default_factory=dict)
    attempts: dict[str, int] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)


def stamp_of(path: str) -> list[int]:
    """Return a value that changes when a file is written. It is only compared for equality, so no clock matters."""
    found = paths.status(path)
    return [] if found is None else [found.st_size, found.st_mtime_ns]


def undo_together(
    store: AgentStore, rank: int, world_size: int, own: RankChanges, undo: Callable[[RankChanges], UndoResult]
) -> JointUndo:
    """Call it on the training thread of each rank. Raises the errors of the generation's store.

    Args:
        undo: Carries out this rank's share.
    """
    joint = JointUndo()

    def exchange(name: str, report: object, merge: Callable[[list[Any]], object]) -> list[Any]:
        ranks = CombinedExchange(
            store=store, prefix=name, index=rank, count=world_size, timeout_s=MAX_TIMEOUT_S
        )
        merged = ranks.combine(
            _encode(report), lambda reports: _encode(merge(list(map(json.loads, reports))))
        )
        return list(json.loads(merged))

    shares: list[RankChanges] = []

    def distribute(reports: list[tuple[str, int]]) -> list[tuple[int, int]]:
        found = [own]
        for other, (host, pieces) in enumerate(reports[1:], 1):
            found.append(_take(store, f"undo/found/{other}", pieces) if pieces else RankChanges(host))
        for of_rank in found:
            joint.attempts |= of_rank.attempts
            joint.warnings += [text for text in of_rank.warnings if text not in joint.warnings]
        shares.extend(assign_changes(found, storage.MountTable()))
        busy = [other for other, share in enumerate(shares) if share.changes]
        return [(other, other and _put(store, f"undo/share/{other}", shares[other])) for other in busy]

    has_news = rank and (own.changes or own.warnings or own.attempts)
    pieces = _put(store, f"undo/found/{rank}", own) if has_news else 0
    workers = dict(exchange("undo/start/", (own.host, pieces), distribute))
    if not workers:
        return joint
    if rank in workers:
        joint.own = undo(_take(store, f"undo/share/{rank}", workers[rank]) if rank else shares[0])
    result = joint.own
    moved = (*result.kept, *result.restored, *(file.path for file in result.postponed)) if rank == 0 else ()
    directories = sorted(set(map(os.path.dirname, moved)), key=len)[:_MAX_REFRESHED_DIRECTORIES]
    gone = {path: stamp_of(path) for path in result.gone[:MAX_GONE]}
    directories, joint.gone = exchange("undo/done/", (directories, gone), _merge_results)
    # This node may have cached the old names and sizes.
    storage.refresh([*directories, *(change.path for change in own.changes)])
    return joint


def _merge_results(
    results: list[tuple[list[str], dict[str, list[int]]]],
) -> tuple[list[str], dict[str, list[int]]]:
    gone = [item for _, of_rank in results for item in of_rank.items()]
    return results[0][0], dict(gone[:MAX_GONE])


def _encode(value: object) -> bytes:
    return json.dumps(value).encode()


def _put(store: AgentStore, key: str, changes: RankChanges) -> int:
    """Store changes in pieces, and return their number."""
    data = changes.encode()
    starts = range(0, len(data), _PIECE_BYTES)
    for number, start in enumerate(starts):
        store.set(f"{key}/{number}", data[start : start + _PIECE_BYTES])
    return len(starts)


def _take(store: AgentStore, key: str, pieces: int) -> RankChanges:
    data = b"".join(store.get(f"{key}/{number}") for number in range(pieces))
    for number in range(pieces):
        store.delete_key(f"{key}/{number}")
    return RankChanges.decode(data)


def assign_changes(found: Sequence[RankChanges], mounts: storage.MountTable) -> list[RankChanges]:
    """Return the changes that each rank undoes, given those that it has made. A node's lowest rank does its work.

    A node that has left the job may have handed its disk on, as a container does. Its files are then looked for
    where its lowest rank runs now.
    """
    finished = [of_rank.finished_step for of_rank in found if of_rank.finished_step is not None]
    work = [RankChanges("", finished_step=max(finished, default=None)) for _ in found]
    lowest_ranks: dict[str, int] = {}
    for rank, of_rank in enumerate(found):
        lowest_ranks.setdefault(of_rank.host, rank)
    for of_rank in found:
        for change in of_rank.changes:
            is_shared = mounts.is_shared(change.path)
            rank = 0 if is_shared else lowest_ranks.setdefault(change.host, lowest_ranks[of_rank.host])
            work[rank].changes.append(change)
    return work
