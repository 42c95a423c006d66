"""The record of a rank's inputs: which version of each file it has read, and the contents of the small ones."""

from __future__ import annotations

import base64
import contextlib
import dataclasses
import enum
import hashlib
import hmac
import json
import os
import stat
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from keepstep.transparent.sandbox.inputs import credentials
from keepstep.transparent.sandbox.originals import files, posix
from keepstep.worker.process.inputs.setup_inputs import holds_settings

MAX_STORED_FILE_BYTES = 1 << 20
SAMPLE_BYTES = 4 << 10
# In place of a number of samples:
WHOLE = 0
WITHOUT_SECRETS = -1
KEYED = -2  # a credential. Without the job's token, nobody can test a guess against its digest.


class InputKind(enum.StrEnum):
    """The kinds of input, which differ in what a warm-up gets after a change. The values are stored."""

    MODULE = "module"  # the user's source code
    LIBRARY = "library"  # installed, native or preloaded code
    CHECKPOINT = "checkpoint"
    DATA = "data"  # any other file, also a configuration


class FileStamp(NamedTuple):
    """The metadata that shows a file to be unchanged without reading it. An equal copy has another stamp."""

    size_bytes: int
    modified_ns: int
    inode: int

    @property
    def is_large(self) -> bool:
        return self.size_bytes > MAX_STORED_FILE_BYTES

    def has_size_and_time_of(self, other: FileStamp) -> bool:
        """Compare without the inode, whose number some clients of shared storage make up anew."""
        return self.size_bytes == other.size_bytes and self.modified_ns == other.modified_ns


class InputFile(NamedTuple):
    """The version of a file that a rank has read. Checkpoints store the fields by position.

    Attributes:
        digest: The result of `digest_of`. Empty if the file had changed before it could be examined.
        samples: How many blocks the digest covers, or WHOLE, WITHOUT_SECRETS or KEYED.
        is_generated: The job, a cache or the system has made it, so a warm-up that misses it should get its own.
        is_later: It was first read in the step segment of a waypoint.
        is_held: The rank had it open or mapped at a commit point.
        born_ns: When a held file was created, if that is known. With the inode, it identifies the file itself.
    """

    stamp: FileStamp
    kind: InputKind
    digest: str
    samples: int
    is_generated: bool = False
    is_later: bool = False
    is_held: bool = False
    born_ns: int | None = None


@dataclass(slots=True, kw_only=True)
class InputRecord:
    """The inputs of one rank. A file within the job's start directory has a name that is relative to it.

    Attributes:
        contents: The packed contents of small files, by digest. Only rank 0 holds those that it has read too.
        modules: The file of each of the user's modules.
        missing_modules: Those that the setup has looked for in vain.
        python: The interpreter's version.
        spawns: Whether the script starts new interpreters, which import its modules again.
    """

    files: dict[str, InputFile] = field(default_factory=dict)
    contents: dict[str, str] = field(default_factory=dict)
    modules: dict[str, str] = field(default_factory=dict)
    missing_modules: set[str] = field(default_factory=set)
    python: str = ""
    spawns: bool = False

    def encode(self) -> str:
        """Return the record as text. Other threads may add to it meanwhile."""
        table = {
            "files": self.files.copy(),
            "modules": self.modules.copy(),
            "missing_modules": sorted(self.missing_modules.copy()),
            "python": self.python,
            "spawns": self.spawns,
        }
        return json.dumps([pack(json.dumps(table).encode()), self.contents.copy()])

    @classmethod
    def decode(cls, text: str) -> InputRecord:
        """Read an authenticated result of `encode`. Releases up to 0.4.0 have stored none, so it may be empty."""
        if not text:
            return cls()
        packed, contents = json.loads(text)
        table = json.loads(unpack(packed))
        return cls(
            files=decode_files(table["files"]),
            contents=contents,
            modules=table["modules"],
            missing_modules=set(table["missing_modules"]),
            python=table["python"],
            spawns=table["spawns"],
        )

    def completed_by(self, shared: InputRecord) -> InputRecord:
        """Return a copy with the libraries and contents that only `shared`, the record of rank 0, holds."""
        libraries = {name: file for name, file in shared.files.items() if file.kind is InputKind.LIBRARY}
        return dataclasses.replace(
            self, files=libraries | self.files, contents=shared.contents | self.contents
        )


def decode_files(rows: Mapping[str, list]) -> dict[str, InputFile]:
    """Restore a table of files that has been stored as JSON."""
    return {
        name: InputFile(FileStamp(*stamp), InputKind(kind), *others)
        for name, (stamp, kind, *others) in rows.items()
    }


def pack(data: bytes) -> str:
    return base64.b64encode(zlib.compress(data, 1)).decode()


def unpack(text: str) -> bytes:
    return zlib.decompress(base64.b64decode(text))


def is_code_or_settings(name: str) -> bool:
    return name.endswith(".py") or holds_settings(name)


def stamp_of(location: str, *, opens: bool = False) -> FileStamp | None:
    """Return the stamp of a regular file, or None if there is none.

    Args:
        opens: Open it first. NFS caches attributes for up to a minute, but asks the server when a file is opened.
    """
    try:
        found = posix.stat(location)
        if opens and stat.S_ISREG(found.st_mode):
            with contextlib.suppress(PermissionError), files.open(location, "rb", buffering=0) as file:
                found = os.fstat(file.fileno())
    except (OSError, ValueError):
        return None
    if not stat.S_ISREG(found.st_mode):
        return None
    return FileStamp(size_bytes=found.st_size, modified_ns=found.st_mtime_ns, inode=found.st_ino)


def digest_of_bytes(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:24]


def keyed_digest(data: bytes) -> str:
    return digest_of_bytes(hmac.digest(credentials.digest_key(), data, "sha256"))


def digest_of(location: str, size_bytes: int, samples: int) -> str:
    """Return a digest of the first `size_bytes` of a file, or of evenly spaced blocks of them. Raises OSError."""
    with files.open(location, "rb") as file:
        if samples == WHOLE:
            return digest_of_bytes(file.read(size_bytes))
        if samples == KEYED:
            return keyed_digest(file.read(2 * MAX_STORED_FILE_BYTES))
        if samples == WITHOUT_SECRETS:  # a new secret may have another length
            return digest_of_bytes(credentials.without_secrets(file.read(2 * MAX_STORED_FILE_BYTES)))
        offsets = [(size_bytes - SAMPLE_BYTES) * number // (samples - 1) for number in range(samples)]
        return digest_of_bytes(b"".join(os.pread(file.fileno(), SAMPLE_BYTES, at) for at in offsets))
