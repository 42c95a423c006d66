"""Reads from the stored undo logs the changes that follow a checkpoint. Must not import torch.

A resume calls these functions in the sandbox, so they use only the unpatched file functions.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from keepstep.checkpoint import layout, undo_log
from keepstep.checkpoint.undo_log import JobPlace, LoggedChange, LogHeader
from keepstep.transparent.sandbox import paths
from keepstep.transparent.sandbox.originals import files, posix
from keepstep.transparent.undo import storage
from keepstep.transparent.undo.past_changes import NO_STEP, ChangeCollector, RankChanges, WorkerLog

_RESUMED = "resumed"
_UNDONE = "undone"


class CheckpointPosition(NamedTuple):
    """The moment to which a resume returns the files.

    Attributes:
        generation: `RUN-gNUMBER` of any generation in the checkpoint's attempt.
        saved_ns: Tells which attempts of release 0.7.0 are later, because their logs name no parent.
    """

    generation: str
    step: int
    saved_ns: int = 0


def _names(directory: str) -> list[str]:
    storage.refresh([directory])
    try:
        return posix.listdir(directory)
    except FileNotFoundError:
        return []


def _marks(checkpoints: str, kind: str) -> list[list[str]]:
    """Return the parts of each mark's name, of which the last is a step."""
    marks = (name.split(".") for name in _names(f"{checkpoints}/{layout.UNDO_LOG}/{kind}"))
    return [
        parts for parts in marks if len(parts) == (3 if kind == _RESUMED else 2) and parts[-1].isdecimal()
    ]


def _add_marks(checkpoints: str, kind: str, names: list[str]) -> None:
    directory = f"{checkpoints}/{layout.UNDO_LOG}"
    for folder in (directory, f"{directory}/{kind}") if names else ():
        with contextlib.suppress(FileExistsError):
            posix.mkdir(folder, 0o700)
    for name in names:
        paths.make_empty_file(f"{directory}/{kind}/{name}")
        storage.sync(f"{directory}/{kind}")


def mark_resumed(checkpoints: str, attempt: str, position: CheckpointPosition) -> None:
    """Record where an attempt starts, so that a resume from there or from before undoes it too. Raises OSError."""
    _add_marks(checkpoints, _RESUMED, [f"{attempt}.{position.generation}.{position.step}"])


def mark_undone(checkpoints: str, attempts: Mapping[str, int]) -> None:
    """Keep a later resume from undoing the same changes. Raises OSError."""
    _add_marks(checkpoints, _UNDONE, [f"{attempt}.{step}" for attempt, step in attempts.items()])


class ChangeReader:
    """Reads the logs of one rank, and of the ranks beyond a smaller job's size that it stands for.

    Args:
        place: That of the resuming job.
        limit: The most changes to return.
    """

    def __init__(
        self, place: JobPlace, position: CheckpointPosition, key: bytes, *, host: str, limit: int
    ) -> None:
        self._checkpoints = place.checkpoints
        self._position = position
        self._key = key
        self._collector = ChangeCollector(place, host, limit)
        self._found = self._collector.found

    def read(self, rank: int, world_size: int) -> RankChanges:
        """Return the changes. What cannot be read becomes a warning."""
        try:
            numbers = (
                name.removeprefix("rank-") for name in _names(f"{self._checkpoints}/{layout.UNDO_LOG}")
            )
            for number in sorted(map(int, filter(str.isdecimal, numbers))):
                if number % world_size == rank:
                    self._read_rank(number)
        except OSError as error:
            self._found.warn(f"the undo log cannot be read ({error})")
        return self._found

    def _read_rank(self, rank: int) -> None:
        position = self._position
        directory = undo_log.rank_directory(self._checkpoints, rank)
        workers: dict[str, dict[int, list[str]]] = {}  # by attempt and worker, the files in order
        names = [name.split(".") for name in _names(directory)]
        numbered = [name for name in names if len(name) == 3 and name[1].isdecimal() and name[2].isdecimal()]
        for attempt, worker, number in sorted(numbered, key=lambda name: int(name[2])):
            path = f"{directory}/{attempt}.{worker}.{number}"
            workers.setdefault(attempt, {}).setdefault(int(worker), []).append(path)
        own, *later = self._attempts_since(set(workers))
        undone: dict[str, int] = {}
        for attempt, step in _marks(self._checkpoints, _UNDONE):
            undone[attempt] = min(int(step), undone.get(attempt, NO_STEP))
        if undone.get(own, NO_STEP) < position.step:
            self._found.warn(f"an earlier resume has set aside what followed step {undone[own]}")
            return
        self._check_pruned(f"{directory}/{undo_log.PRUNED}", own)
        for attempt, of_attempt in workers.items():
            steps = range(position.step if attempt == own else 0, undone.get(attempt, NO_STEP))
            is_known = attempt == own or attempt in later
            logs = (
                [self._log_of(attempt, rank, names, is_known=is_known) for names in of_attempt.values()]
                if steps
                else []
            )
            if found := sorted(filter(None, logs), key=lambda log: log.header.generation):
                depth = [own, *later].index(attempt) if is_known else 1
                self._collector.add(found, steps, depth=depth)

    def _attempts_since(self, logged: set[str]) -> list[str]:
        """Return the checkpoint's attempt, and then those that descend from it after the checkpoint, parents first."""
        marks = _marks(self._checkpoints, _RESUMED)
        known = logged | {attempt for attempt, _, _ in marks}
        attempts = [_attempt_of(self._position.generation, known)]
        for parent in attempts:
            first_step = self._position.step if parent == attempts[0] else 0
            attempts += [
                attempt
                for attempt, generation, step in marks
                if attempt not in attempts
                and _attempt_of(generation, known) == parent
                and int(step) >= first_step
            ]
        return attempts

    def _check_pruned(self, path: str, attempt: str) -> None:
        try:
            with files.open(path, "rb") as file:
                is_pruned = json.load(file).get(attempt, -1) >= self._position.step
        except FileNotFoundError:
            return
        except ValueError:  # release 0.7.0 has left it empty, with the time of the newest deleted file
            is_pruned = posix.stat(path).st_mtime_ns > self._position.saved_ns > 0
        if is_pruned:
            self._found.warn("the undo log does not reach back to this checkpoint")

    def _log_of(self, attempt: str, rank: int, names: list[str], *, is_known: bool) -> WorkerLog | None:
        """Return a worker's log, unless it precedes the checkpoint or belongs to another line of attempts."""
        with files.open(names[0], "rb") as file:
            first = next(undo_log.verified_entries(file, self._key), ())
        if first is None and is_known:
            self._found.warn(f"{names[0]} is damaged")
        if not first:
            return None
        header = LogHeader(*first)
        entries = self._entries(names)
        if not is_known:
            if header.attempt or not self._position.saved_ns:
                return None
            entries = (entry for entry in entries if entry.time_ns > self._position.saved_ns)
        return WorkerLog(header._replace(attempt=attempt, rank=rank), entries)

    def _entries(self, names: list[str]) -> Iterator[LoggedChange]:
        for path in names:
            with files.open(path, "rb") as file:
                file.readline()  # the header
                for fields in undo_log.verified_entries(file, self._key):
                    if fields is None:
                        self._found.warn(f"{path} is damaged")
                    else:
                        yield LoggedChange.of(fields)


def _attempt_of(generation: str, attempts: set[str]) -> str:
    """Return the last of a run's attempts that has begun by a generation. Both are named `RUN-gNUMBER`."""
    run, _, number = generation.rpartition("-g")
    names = (attempt.rpartition("-g") for attempt in attempts if number.isdecimal())
    starts = [int(start) for other, _, start in names if other == run and start.isdecimal()]
    earlier = [start for start in starts if start <= int(number)]
    return f"{run}-g{max(earlier)}" if earlier else generation
