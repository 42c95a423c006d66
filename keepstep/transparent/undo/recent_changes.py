"""`RecentChanges`: what a rank's workers have done to files in the step that a recovery repeats. Must not import torch."""

from __future__ import annotations

import json
import zlib
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from keepstep.checkpoint.undo_log import CREATIONS, JobPlace, LoggedChange, LoggedEffect, LogHeader
from keepstep.transparent.sandbox import checkpoints
from keepstep.transparent.sandbox.history import host_identity
from keepstep.transparent.undo import coverage, storage
from keepstep.transparent.undo.past_changes import (
    NO_STEP,
    ChangeCollector,
    PastChange,
    RankChanges,
    WorkerLog,
)
from keepstep.wire.store_batch import unpack_parts


@dataclass(slots=True)
class RecentChanges:
    """The answer of the agents.

    Attributes:
        found: The changes from the step on, as far as this node sees their files.
        is_known: False if the last worker's agent has not answered.
        was_struck: The script cannot have caused that worker's end, so it has left no marker against it.
    """

    found: RankChanges
    is_known: bool = False
    was_struck: bool = False

    @classmethod
    def decode(cls, data: bytes | None, place: JobPlace, step: int) -> RecentChanges:
        """Return the changes after `step` committed steps, from the reply to a `Fetch` of "changes"."""
        collector = ChangeCollector(place, host_identity())
        recent = cls(collector.found)
        if data is None:
            return recent
        workers, *answers = unpack_parts(data)
        by_worker = {
            number: log for answer in answers for number, log in json.loads(zlib.decompress(answer)).items()
        }
        logs: list[WorkerLog] = []
        # A worker may have undone the changes of those before it, so none counts beyond a missing one.
        for answer in (by_worker.get(str(worker)) for worker in json.loads(workers)):
            if answer is None:
                break
            if "header" in answer:
                recent.was_struck = answer["was_struck"] if not logs else recent.was_struck
                entries = [*map(LoggedChange.of, answer["entries"]), LoggedChange(0, 0, LoggedEffect.EXIT)]
                logs.insert(0, WorkerLog(LogHeader(*answer["header"]), entries, answer["copies"]))
        if logs:
            collector.add(logs, range(step, NO_STEP))
        found = collector.found
        mounts = storage.MountTable()
        found.changes = [
            change
            for change in found.changes
            if change.kind is not LoggedEffect.CUT
            and (change.host == found.host or mounts.is_shared(change.path))
        ]
        recent.is_known = bool(logs)
        # A step that has ended two workers may be to blame, whatever it has looked like.
        is_second_death = len(logs) > 1 and logs[-1].header.step >= step
        recent.was_struck &= LoggedEffect.SUICIDE not in found.notes and not is_second_death
        return recent

    def without_markers(self, changes: list[PastChange]) -> list[PastChange]:
        """Leave out the files with which the lost rank may tell its successor to skip what has killed it."""
        own = [change for change in self.found.changes if not change.batch]
        moved = {
            path
            for change in own
            if change.kind in (LoggedEffect.RENAME, LoggedEffect.REMOVE)
            for path in change.paths
        }
        markers = {
            path
            for path in {change.path for change in own if change.kind in CREATIONS}
            if moved.isdisjoint(coverage.lineage(path))
            and checkpoints.may_be_marker(path, is_last=path == own[-1].path and not self.was_struck)
        }
        return [change for change in changes if change.path not in markers]

    def beyond_journal(self, directories: Collection[str]) -> list[PastChange]:
        """Return the changes that the journal lacks, with all others that concern the same files.

        Args:
            directories: Those that the journal has created. They stay, because other ranks may have filled them.
        """
        changes = [
            change
            for change in self.found.changes
            if not (change.kind in CREATIONS and change.path in directories)
        ]
        chosen = [change for change in changes if not change.is_journaled]
        while True:
            names = {path for change in chosen for path in change.paths}
            above = {folder for path in names for folder in coverage.lineage(path)}
            related = [change for change in changes if _concerns(change.paths, names, above)]
            if len(related) == len(chosen):
                return chosen
            chosen = related


def creates_empty_marker(change: PastChange) -> bool:
    """Whether a change has created a file that is still empty, and may tell the script to skip something."""
    return change.kind in CREATIONS and checkpoints.may_be_marker(change.path, is_last=False)


def _concerns(changed: Iterable[str], names: set[str], above: set[str]) -> bool:
    """Whether a change is of one of `names`, of a directory above one, or of a file below one."""
    return any(path in above or not names.isdisjoint(coverage.lineage(path)) for path in changed)
