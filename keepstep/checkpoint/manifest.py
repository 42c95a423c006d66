"""The manifest of a checkpoint: its format version, its step, and the size and checksum of every file."""

from __future__ import annotations

import dataclasses
import hashlib
import json
import os
import re
import stat
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from keepstep.checkpoint import layout
from keepstep.errors import KeepstepError, UsageError, in_short
from keepstep.inputs.documents import parse_json
from keepstep.inputs.files import decode, read_limited
from keepstep.inputs.limits import MIB

FORMAT = 1
MODEL_AWARE, TRANSPARENT = "model-aware", "transparent"
MAX_MANIFEST_BYTES = 64 * MIB

_FORMAT_KEY, _CHECKSUM_KEY = "keepstep_checkpoint", "sha256"
_SHA256 = re.compile(r"[0-9a-f]{64}")


class CheckpointError(KeepstepError, ValueError):
    """A checkpoint cannot be written or read. The message is one line."""


class DamagedError(CheckpointError):
    """A file is missing, truncated or corrupt. An older checkpoint may be usable."""


class IncompatibleError(CheckpointError):
    """The checkpoint may be intact, but this job cannot resume from it. Skipping it would discard progress."""


@dataclass(frozen=True, slots=True)
class FileSum:
    """The size and SHA-256 of a file."""

    bytes: int
    sha256: str


@dataclass(frozen=True, slots=True)
class CheckpointManifest:
    """The description of a complete checkpoint.

    Attributes:
        step: The number of committed steps.
        lineage: The digest of the history of those steps.
        sequence: Counts the commits in the checkpoint directory. After a rollback, steps do not.
        created: The time of the commit, in UTC.
        has_nan: Whether a trained weight holds NaN. Earlier releases did not record it.
    """

    step: int
    lineage: str
    world_size: int
    mode: str
    torch: str
    files: Mapping[str, FileSum]
    job: str = ""
    sequence: int = 0
    created: str = ""
    has_nan: bool = False

    @property
    def size_bytes(self) -> int:
        return sum(file.bytes for file in self.files.values())

    def encode(self) -> bytes:
        """Return the content of the manifest file."""
        content = {_FORMAT_KEY: FORMAT, **dataclasses.asdict(self)}
        content["files"] = content.pop("files")  # last, for people who read the file
        return json.dumps(content | {_CHECKSUM_KEY: _checksum(content)}, indent=1).encode() + b"\n"


def read_manifest(path: Path, name: str = layout.MANIFEST) -> CheckpointManifest:
    """Read the manifest of the checkpoint at `path`.

    Raises:
        DamagedError: If it is missing, malformed or changed.
        IncompatibleError: If its format is newer than this release, or permission is denied.
    """
    file = path / name
    try:
        if not stat.S_ISREG(os.stat(file).st_mode):
            raise DamagedError(f"{file} is not a regular file")
        with open(file, "rb") as stream:
            content = parse_json(
                decode(read_limited(stream, str(file), MAX_MANIFEST_BYTES), str(file)), str(file)
            )
    except OSError as error:
        raise unreadable(file, error) from None
    except UsageError as error:
        raise DamagedError(str(error)) from None
    version = content.get(_FORMAT_KEY) if isinstance(content, dict) else None
    if type(version) is not int or version < 1:
        raise DamagedError(f"{file} is not a Keepstep manifest: it has no format number in {_FORMAT_KEY!r}")
    if version > FORMAT:
        raise IncompatibleError(
            f"{path} has checkpoint format {version}, but this release reads formats up to {FORMAT}. "
            "Upgrade Keepstep, or use another --checkpoint-dir."
        )
    if content.pop(_CHECKSUM_KEY, None) != _checksum(content):
        raise DamagedError(f"{file} does not match its own checksum: it is corrupt or was edited")
    return _validated(content, file)


def unreadable(file: Path, error: OSError) -> CheckpointError:
    """Return the error to raise for a file that cannot be read."""
    kind = IncompatibleError if isinstance(error, PermissionError) else DamagedError
    return kind(f"cannot read {file}: {in_short(error)}")


def _checksum(content: Mapping[str, Any]) -> str:
    """Hash the values rather than the text, which a copy through another system may reformat."""
    return hashlib.sha256(json.dumps(content, sort_keys=True, separators=(",", ":")).encode()).hexdigest()


def _validated(content: Mapping[str, Any], file: Path) -> CheckpointManifest:
    def field(entries: Any, key: str, kind: type) -> Any:
        value = entries.get(key) if isinstance(entries, dict) else None
        if type(value) is not kind or (isinstance(value, int) and value < 0):
            raise DamagedError(f"{file}: {key!r} is missing or invalid: {value!r:.60}")
        return value

    files = {}
    for name, entry in field(content, "files", dict).items():
        files[name] = FileSum(field(entry, "bytes", int), field(entry, "sha256", str))
        if not layout.is_own_file(name) or not _SHA256.fullmatch(files[name].sha256):
            raise DamagedError(f"{file}: the entry of {name!r:.60} is invalid")
    numbers = {key: field(content, key, int) for key in ("step", "world_size", "sequence")}
    texts = {key: field(content, key, str) for key in ("lineage", "mode", "torch", "job", "created")}
    return CheckpointManifest(files=files, has_nan=content.get("has_nan") is True, **numbers, **texts)


def read_verified(path: Path, name: str, files: Mapping[str, FileSum]) -> bytes:
    """Return the content of a checkpoint's file if it has the size and checksum in `files`.

    Raises:
        DamagedError, IncompatibleError: As `read_manifest`.
    """
    file = path / name
    if name not in files:
        raise DamagedError(f"{file} is not listed in the manifest")
    check_size(file, files[name].bytes)
    try:
        with open(file, "rb") as stream:
            data = stream.read(files[name].bytes)
    except OSError as error:
        raise unreadable(file, error) from None
    if hashlib.sha256(data).hexdigest() != files[name].sha256:
        raise DamagedError(f"{file} does not match its checksum")
    return data


def problems_of(path: Path, advance: Callable[[int], None]) -> list[str]:
    """Return what is wrong with a checkpoint's files. `advance` gets the size of each file that is done."""
    try:
        files = read_manifest(path).files
    except CheckpointError as error:
        return [str(error)]
    problems = []
    for name, file in files.items():
        try:
            read_verified(path, name, files)
        except CheckpointError as error:
            problems.append(str(error))
        advance(file.bytes)
    return problems


def check_size(file: Path, size_bytes: int) -> None:
    """Raise DamagedError unless `file` is a regular file of this size."""
    try:
        # Opening makes an NFS client fetch the current size instead of a cached one.
        descriptor = os.open(file, os.O_RDONLY | os.O_NONBLOCK)
        try:
            status = os.fstat(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        raise unreadable(file, error) from None
    if not stat.S_ISREG(status.st_mode):
        raise DamagedError(f"{file} is not a regular file")
    if status.st_size != size_bytes:
        raise DamagedError(f"{file} has {status.st_size:,} bytes instead of {size_bytes:,}")
