"""`SpoolReader`: follows one worker's spool, and decides which kept versions are still needed.

It touches only shared memory, so a recovery gets its answer while the checkpoint directory hangs.
"""

from __future__ import annotations

import base64
import contextlib
import json
import os
import stat
from collections import deque
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from keepstep.checkpoint import undo_log
from keepstep.checkpoint.undo_log import CREATIONS, FileIdentity, LoggedChange, LoggedEffect, LogHeader

# A recovery may go back two steps, and an emergency save one.
RECENT_STEPS = 3
MAX_RECENT = 20_000
MAX_NEW_PATHS = 100_000
MAX_ANSWER_BYTES = 4 << 20  # of the copies in one answer
ROTATION_BYTES = 1 << 20
MAX_BACKLOG_BYTES = 8 << 20
TOO_FAST = "the script changes files too often"

_NEW_CONTENTS = (*CREATIONS, LoggedEffect.REWRITE, LoggedEffect.UPDATE)


class Shipment(NamedTuple):
    """What has to reach the checkpoint directory. `copies` are by their `version`."""

    entries: list[LoggedChange]
    copies: dict[str, bytes]
    needless_links: list[str]


class SpoolReader:
    """Not thread-safe. The methods raise OSError."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.header = LogHeader(*json.loads((folder / undo_log.HEADER).read_bytes()))
        self._files: deque[BinaryIO] = deque()  # a writer may have opened the earlier one before a rotation
        self.step = self.header.step
        self._recent: list[LoggedChange] = []
        self._delivered: dict[str, int] = {}  # the step of each recent batch
        self._overflow_step = -1
        # No checkpoint has the present contents of these files, so only the recent steps need their versions.
        self._new_paths: set[str] = set()
        self._saved_step = -1
        self._passing: set[str] = set()  # those versions

    def read(self, step: int) -> Shipment:
        """Return the entries that have been added, now that the worker has committed `step` steps."""
        shipment = Shipment(self._read_entries(), {}, [])
        for entry in shipment.entries:
            self._note(entry, shipment)
        self._recent += shipment.entries
        if step != self.step or len(self._recent) > MAX_RECENT:
            self.step = step
            self._forget_old(shipment)
        return shipment

    def read_last(self) -> Shipment:
        """Like `read`, after the worker's end. Any recent step may still become a checkpoint."""
        shipment = self.read(self.step)
        for version in self._passing:
            self._ship_copy(version, shipment)
        self._passing.clear()
        shipment.entries.append(LoggedChange(self.step, 0, LoggedEffect.EXIT))
        return shipment

    def recent(self) -> dict[str, Any]:
        """Return the entries that a recovery may have to undo, as JSON values. Call `read` first."""
        copies = {}
        room_bytes = MAX_ANSWER_BYTES
        for entry in self._recent:
            if self._is_copy(entry.version) and FileIdentity(*entry.identity).size_bytes <= room_bytes:
                with contextlib.suppress(FileNotFoundError):
                    data = Path(entry.version).read_bytes()
                    copies[entry.version] = base64.b64encode(data).decode()
                    room_bytes -= len(data)
        overflow = LoggedChange(self._overflow_step, 0, LoggedEffect.UNRECORDED, target=TOO_FAST)
        return {"header": self.header, "entries": [overflow, *self._recent], "copies": copies}

    def close(self) -> None:
        while self._files:
            self._files.pop().close()

    # ---- the spool's files ----

    def _read_entries(self) -> list[LoggedChange]:
        path = self.folder / undo_log.LOG
        with contextlib.suppress(FileNotFoundError):
            if not self._files or not os.fstat(self._files[-1].fileno()).st_nlink:
                self._files.append(path.open("rb", buffering=0))
        entries = [entry for file in self._files for entry in self._read_file(file)]
        while len(self._files) > 2:
            self._files.popleft().close()
        if self._files and self._files[-1].tell() > ROTATION_BYTES:
            with contextlib.suppress(FileNotFoundError):
                if os.path.samestat(path.stat(), os.fstat(self._files[-1].fileno())):
                    path.unlink()
        return entries

    def _read_file(self, file: BinaryIO) -> list[LoggedChange]:
        if os.fstat(file.fileno()).st_size - file.tell() > MAX_BACKLOG_BYTES:
            file.seek(0, os.SEEK_END)
            return [LoggedChange(self.step + 1, 0, LoggedEffect.UNRECORDED, target=TOO_FAST)]
        *lines, incomplete = file.read().split(b"\n")
        file.seek(-len(incomplete), os.SEEK_CUR)
        entries = []
        for line in filter(None, lines):
            with contextlib.suppress(ValueError, TypeError):  # its writer was killed before the change
                entries.append(LoggedChange.of(json.loads(os.fsdecode(line))))
        return entries

    # ---- versions ----

    def _note(self, entry: LoggedChange, shipment: Shipment) -> None:
        new_paths = self._new_paths
        if entry.version and entry.path in new_paths:
            self._passing.add(entry.version)
        elif entry.version:
            self._ship_copy(entry.version, shipment)
        if entry.kind is LoggedEffect.DELIVERED:
            self._delivered[entry.batch] = entry.step
        elif entry.kind in (LoggedEffect.SAVED, LoggedEffect.RECOVERED) or len(new_paths) > MAX_NEW_PATHS:
            self._saved_step = max(self._saved_step, entry.step)
            new_paths.clear()
        elif entry.kind in _NEW_CONTENTS and entry.step >= self._saved_step:
            new_paths.add(entry.path)
        elif entry.kind is LoggedEffect.REMOVE:
            new_paths.discard(entry.path)
        elif entry.kind is LoggedEffect.RENAME:
            moved = {entry.path} & new_paths
            if stat.S_ISDIR(FileIdentity(*entry.identity).mode):
                moved.update(path for path in new_paths if path.startswith(f"{entry.path}/"))
            new_paths -= moved
            new_paths.update(entry.target + path.removeprefix(entry.path) for path in moved)

    def _is_copy(self, version: str) -> bool:
        return os.path.dirname(version) == str(self.folder)

    def _ship_copy(self, version: str, shipment: Shipment) -> None:
        if self.header.checkpoints and self._is_copy(version):
            with contextlib.suppress(FileNotFoundError):
                shipment.copies[version] = Path(version).read_bytes()

    def _step_of(self, entry: LoggedChange) -> int:
        if not entry.batch or entry.kind is LoggedEffect.DELIVERED:
            return entry.step
        loader = entry.batch.partition("/")[0]
        return self._delivered.get(entry.batch, self._delivered.get(f"{loader}/", self.step))

    def _forget_old(self, shipment: Shipment) -> None:
        first_step = self.step - RECENT_STEPS
        excess = len(self._recent) - MAX_RECENT // 2 if len(self._recent) > MAX_RECENT else 0
        kept = []
        # A batch that was never delivered has no step of its own, and must not outlast the entry that voids it.
        voids = (
            entry for entry in self._recent if entry.kind is LoggedEffect.VOID and entry.step < first_step
        )
        voided = {time_ns for entry in voids for time_ns in entry.identity}
        for position, entry in enumerate(self._recent):
            step = self._step_of(entry)
            if step >= first_step and position >= excess and entry.time_ns not in voided:
                kept.append(entry)
                continue
            if position < excess:
                self._overflow_step = max(self._overflow_step, step)
            if self._is_copy(entry.version):
                Path(entry.version).unlink(missing_ok=True)
            elif entry.version in self._passing:
                shipment.needless_links.append(entry.version)
            self._passing.discard(entry.version)
        self._recent = kept
        self._delivered = {batch: step for batch, step in self._delivered.items() if step >= first_step}
