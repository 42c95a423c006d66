"""`UndoLogWriter`: stores one worker's undo log beside the checkpoints, and frees what no checkpoint needs."""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
import os
import re
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO

from keepstep.agent.undo.spool_reader import RECENT_STEPS, Shipment
from keepstep.checkpoint import layout, undo_log
from keepstep.checkpoint.signing import SECRET_VARIABLE, UntrustedError, signing_key
from keepstep.checkpoint.undo_log import FileIdentity, LoggedChange, LoggedEffect, LogHeader
from keepstep.system import private_files

FILE_INTERVAL_S = 600.0  # only whole files are deleted
PRUNING_INTERVAL_S = 10.0
MAX_PRUNED_ATTEMPTS = 100
# The time of the last stored entry, for the next agent of this node.
_POSITION = "stored"
_CHECKPOINT_STEP = re.compile(r"step-(\d+)-")

log = logging.getLogger(__name__)


@dataclass(slots=True)
class _StoredFile:
    """A file of the rank's log. `versions` has the step and the size of each version that it names."""

    last_step: int = 0
    versions: dict[str, tuple[int, int]] = field(default_factory=dict)

    def add(self, entry: LoggedChange, checkpoints: str) -> None:
        self.last_step = max(self.last_step, entry.step)
        if entry.kind is LoggedEffect.VERSION:
            self.versions[f"{undo_log.versions_directory(checkpoints)}/{entry.path}"] = (entry.step, 0)
        elif entry.version and not os.path.dirname(entry.version).endswith(undo_log.SPOOL_SUFFIX):
            self.versions[entry.version] = (entry.step, FileIdentity(*entry.identity).size_bytes)


class UndoLogWriter:
    """Any method may hang on the checkpoint directory. One thread calls `sync`, and another the rest."""

    def __init__(self, header: LogHeader, spool: Path) -> None:
        self._header = header
        self._position = spool / _POSITION
        self._environ = {SECRET_VARIABLE: os.fsdecode((spool / undo_log.SECRET).read_bytes())}
        self._directory = Path(undo_log.rank_directory(header.checkpoints, header.rank))
        self._key = b""
        self._file: BinaryIO | None = None
        self._path: Path | None = None  # of the newest file
        self._opened_s = 0.0
        self._pruned_s = 0.0
        self._stored: dict[Path, _StoredFile] = {}
        self._saved_step: int | None = None
        self._is_sync_due = False
        self._has_warned = False
        #: Why entries are missing, until that has been stored.
        self.failure: str | None = None
        self._last_stored_ns = 0
        with contextlib.suppress(OSError, ValueError):
            self._last_stored_ns = int(self._position.read_text())
        self._has_changes = bool(self._last_stored_ns)

    def write(self, shipment: Shipment, step: int) -> None:
        """Store the entries and the copies, or note the failure for a resume."""
        entries = self._unstored(shipment.entries)
        self._saved_step = next(
            (entry.step for entry in reversed(entries) if entry.kind is LoggedEffect.SAVED), self._saved_step
        )
        # A rank that changes no file has no log.
        self._has_changes |= self.failure is not None or any(
            entry.path or entry.target or entry.kind is LoggedEffect.VOID for entry in entries
        )
        if not self._has_changes:
            return
        if (failure := self.failure) is not None:
            self.failure = None
            entries.insert(0, LoggedChange(step, 0, LoggedEffect.UNRECORDED, target=failure))
        try:
            if entries or shipment.copies:
                self._append(entries, shipment.copies, step)
        except (OSError, UntrustedError) as error:
            self.close()
            self._fail(error)
        for link in shipment.needless_links:
            self._free(link)
        if time.monotonic() > self._pruned_s + PRUNING_INTERVAL_S and self._key:
            self._pruned_s = time.monotonic()
            with contextlib.suppress(OSError):  # the next round tries again
                self._prune(step)

    def sync(self) -> None:
        """Flush the newest file. That can take seconds on busy storage, in which entries must still be written."""
        if self._is_sync_due and (path := self._path) is not None:
            self._is_sync_due = False
            try:
                layout.sync(path)
            except OSError as error:
                if not self._has_warned:  # the note about it needs a flush too
                    self._fail(error)

    def close(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            with contextlib.suppress(OSError), file:
                os.fsync(file.fileno())

    def _fail(self, error: Exception) -> None:
        self.failure = str(error)
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "cannot write %s (%s), so a resume may repeat rows in the script's files",
                self._directory,
                error,
            )

    def _unstored(self, entries: list[LoggedChange]) -> list[LoggedChange]:
        """Leave out what an earlier agent has stored. The first shipment has the whole spool."""
        times_ns = [entry.time_ns for entry in entries] if self._last_stored_ns else []
        start = times_ns.index(self._last_stored_ns) + 1 if self._last_stored_ns in times_ns else 0
        self._last_stored_ns = 0
        return entries[start:]

    def _append(self, entries: list[LoggedChange], copies: Mapping[str, bytes], step: int) -> None:
        if self._file is None or time.monotonic() > self._opened_s + FILE_INTERVAL_S:
            self._open_next_file()
        assert self._file is not None and self._path is not None
        step = max([step, *(entry.step for entry in entries)])
        stored = [self._store_copy(version, data, step) for version, data in copies.items()]
        self._file.write(undo_log.signed_lines([*stored, *entries], self._key))
        self._file.flush()
        self._is_sync_due = True
        for entry in (*stored, *entries):
            self._stored[self._path].add(entry, self._header.checkpoints)
        if times_ns := [entry.time_ns for entry in entries if entry.time_ns]:
            with contextlib.suppress(OSError):
                private_files.write(self._position, str(times_ns[-1]))

    def _store_copy(self, version: str, data: bytes, step: int) -> LoggedChange:
        folder = Path(undo_log.versions_directory(self._header.checkpoints))
        folder.mkdir(0o700, exist_ok=True)
        name = f"{self._header.attempt}.{self._header.worker}.{os.path.basename(version)}"
        private_files.write(folder / name, data)
        digest = hashlib.sha256(data).hexdigest()
        return LoggedChange(step, 0, LoggedEffect.VERSION, name, digest, version=version)

    def _open_next_file(self) -> None:
        self.close()
        header = self._header
        self._key = self._key or signing_key(Path(header.checkpoints), self._environ)
        private_files.make_directory(self._directory)
        prefix = f"{header.attempt}.{header.worker}."
        numbers = [
            name.removeprefix(prefix) for name in os.listdir(self._directory) if name.startswith(prefix)
        ]
        path = self._directory / f"{prefix}{1 + max(map(int, filter(str.isdecimal, numbers)), default=-1)}"
        self._file = open(path, "ab", opener=private_files.secret_opener)  # noqa: SIM115
        self._file.write(undo_log.signed_lines([header], self._key))
        self._path = path
        self._stored[path] = _StoredFile()
        self._opened_s = time.monotonic()

    # ---- pruning ----

    def _prune(self, step: int) -> None:
        """Delete what precedes every checkpoint that Keepstep still rotates. Raises OSError."""
        checkpoints = Path(self._header.checkpoints)
        needed = [step - RECENT_STEPS, *([] if self._saved_step is None else [self._saved_step])]
        for name in os.listdir(checkpoints):
            if (found := _CHECKPOINT_STEP.match(name)) and layout.is_own_directory(checkpoints / name):
                needed.append(int(found[1]))
        first_step = min(needed)
        for name in set(os.listdir(self._directory)) - {undo_log.PRUNED}:
            if (path := self._directory / name) not in self._stored:
                self._stored[path] = self._survey(path)
        for path, file in list(self._stored.items()):
            for version, (version_step, _) in list(file.versions.items()):
                if version_step < first_step:
                    self._free(version)
            if file.last_step < first_step and path != self._path:
                self._note_pruned(path.name.partition(".")[0], file.last_step)
                path.unlink(missing_ok=True)
                del self._stored[path]
        self._make_room()

    def _survey(self, path: Path) -> _StoredFile:
        """Read a file of an earlier worker. One of another job names versions that are not this job's to delete."""
        file = _StoredFile()
        with path.open("rb") as lines:
            entries = undo_log.verified_entries(lines, self._key)
            header = next(entries, None)
            for fields in filter(None, entries) if header else ():
                file.add(LoggedChange.of(fields), self._header.checkpoints)
        if header and (original := LogHeader(*header).checkpoints) != self._header.checkpoints:
            own = undo_log.versions_directory(self._header.checkpoints)
            folders = (own, undo_log.versions_directory(original))
            file.versions = {
                f"{own}/{os.path.basename(version)}": value
                for version, value in file.versions.items()
                if os.path.dirname(version) in folders
            }
        return file

    def _note_pruned(self, attempt: str, step: int) -> None:
        path = self._directory / undo_log.PRUNED
        pruned = {}
        with contextlib.suppress(FileNotFoundError, ValueError):
            pruned = json.loads(path.read_bytes())
        pruned[attempt] = max(step, pruned.pop(attempt, 0))
        private_files.write(path, json.dumps(dict(list(pruned.items())[-MAX_PRUNED_ATTEMPTS:])))

    def _make_room(self) -> None:
        """The script needs the space more than a resume needs an old version, so give up the oldest first."""
        links = [item for file in self._stored.values() for item in file.versions.items() if item[1][1]]
        for link, (_, size_bytes) in sorted(links, key=lambda item: item[1]):
            with contextlib.suppress(FileNotFoundError):
                disk = os.statvfs(link)
                if disk.f_bavail * disk.f_frsize < 2 * size_bytes:
                    self._free(link)

    def _free(self, version: str) -> None:
        for file in self._stored.values():
            file.versions.pop(version, None)
        with contextlib.suppress(OSError):
            os.unlink(version)
