"""The record of excluded machines: a directory with one JSON file for each, which several jobs may share.

A file is replaced atomically and no job rewrites another machine's, so the record needs no lock.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import math
import os
import re
import time
from collections.abc import Callable
from itertools import islice
from pathlib import Path

from keepstep.checkpoint.layout import write_atomically
from keepstep.core.types import Exclusion
from keepstep.errors import UsageError
from keepstep.inputs.documents import parse_json
from keepstep.inputs.files import MissingFileError, read_text
from keepstep.inputs.limits import MAX_EXCLUSION_BYTES, MAX_EXCLUSIONS
from keepstep.ledger.rundir import DEFAULT_PARENT, is_storage_failure, make_named_directory, refresh_names
from keepstep.system.paths import exists

DEFAULT_DIRECTORY = DEFAULT_PARENT / "excluded-nodes"
LIFETIME_S = 72 * 3600
MAX_UNIX_TIME_S = 1 << 35
# A machine's name becomes part of a path, and of an option of sbatch.
_FILE_NAME = re.compile(r"([A-Za-z0-9_-][A-Za-z0-9._-]{0,63})\.(?i:json)")
_FLAGS = ("manual", "seen_down", "repaired")  # false if they are omitted
_FIELD_TYPES = {"reason": str, "job": str, "since_s": int, "until_s": int, **dict.fromkeys(_FLAGS, bool)}
_TYPE_NAMES = {str: "a string", int: "a Unix time in seconds", bool: "true or false"}


class ExclusionRecord:
    """Reads and changes the record in `directory`, which is created with the first exclusion."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._last_read: dict[str, Exclusion] = {}

    def read(self, warn: Callable[[str], None]) -> dict[str, Exclusion]:
        """Return the exclusions that have not expired, by machine. `warn` is told of each file that is skipped.

        Raises:
            OSError: If the directory exists and cannot be listed.
        """
        names = self._names(most=MAX_EXCLUSIONS + 1)
        if len(names) > MAX_EXCLUSIONS:
            warn(f"only {MAX_EXCLUSIONS:,} files of {self.directory} are read: delete the old ones")
        found = {}
        for match in filter(None, map(_FILE_NAME.fullmatch, names[:MAX_EXCLUSIONS])):
            try:
                exclusion = _read_file(self.directory / match[0])
            except MissingFileError:
                continue  # it was lifted a moment ago
            except UsageError as error:
                if not is_storage_failure(error):
                    warn(f"{error}: node {match[1]} is not excluded until the file is corrected")
                    continue
                if match[1] not in self._last_read:
                    warn(f"{error}: node {match[1]} is not excluded until the file can be read")
                    continue
                exclusion = self._last_read[match[1]]
            if time.time() < exclusion.until_s:
                found[exclusion.node] = exclusion
        self._last_read = dict(found)
        return found

    def write(self, exclusion: Exclusion) -> None:
        """Add or replace a machine's exclusion. Raises OSError."""
        fields = dataclasses.asdict(exclusion)
        del fields["node"]
        make_named_directory(self.directory)
        # The jobs of other users and an administrator may share this record, so the directory decides who reads it.
        write_atomically(
            self.directory / f"{exclusion.node}.json",
            json.dumps(fields, indent=2).encode() + b"\n",
            opener=None,
        )
        self._last_read[exclusion.node] = exclusion

    def replace(self, old: Exclusion, new: Exclusion) -> None:
        """Write `new`, unless `old` has been lifted or changed since it was read. Raises OSError."""
        with contextlib.suppress(UsageError):
            if (paths := self._files(old.node)) and _read_file(paths[-1]) == old:
                self.write(new)

    def remove(self, machine: str) -> bool:
        """Lift a machine's exclusion, and return whether it had one. Raises OSError."""
        paths = self._files(machine)
        for path in paths:
            path.unlink(missing_ok=True)
        return bool(paths)

    def _names(self, most: int | None) -> list[str]:
        """Return the directory's names in order, so that NODE.json overrides NODE.JSON."""
        if not exists(self.directory):
            refresh_names(self.directory)
        try:
            with os.scandir(self.directory) as entries:
                return sorted(entry.name for entry in islice(entries, most))
        except FileNotFoundError:
            return []

    def _files(self, machine: str) -> list[Path]:
        matches = filter(None, map(_FILE_NAME.fullmatch, self._names(most=None)))
        return [self.directory / match[0] for match in matches if match[1] == machine]


def _read_file(path: Path) -> Exclusion:
    fields = parse_json(read_text(path, limit_bytes=MAX_EXCLUSION_BYTES), str(path))
    if not isinstance(fields, dict):
        raise UsageError(f"{path} must hold a JSON object")
    for flag in _FLAGS:
        fields.setdefault(flag, False)
    for name, expected in _FIELD_TYPES.items():
        value = fields.get(name)
        if expected is int and isinstance(value, float) and math.isfinite(value):
            value = fields[name] = math.floor(value)
        if type(value) is not expected or (isinstance(value, int) and not 0 <= value < MAX_UNIX_TIME_S):
            raise UsageError(f"{path}: {name} must be {_TYPE_NAMES[expected]}")
    return Exclusion(node=path.stem, **{name: fields[name] for name in _FIELD_TYPES})


def new_exclusion(machine: str, reason: str, job: str, *, manual: bool) -> Exclusion:
    """Return an exclusion that begins now."""
    now_s = int(time.time())
    return Exclusion(
        node=machine, reason=reason, job=job, since_s=now_s, until_s=now_s + LIFETIME_S, manual=manual
    )
