"""The key that signs the snapshots in a checkpoint directory. Must not import torch.

A snapshot is code, and the job's token does not outlive the job. So the key is a secret that the user provides, or
else a file in the directory that only the job's user can have written or read.
"""

from __future__ import annotations

import contextlib
import hmac
import os
import secrets
import stat
import tempfile
from collections.abc import Mapping
from pathlib import Path

from keepstep.checkpoint import layout
from keepstep.core.directories import SECRET_VARIABLE as SECRET_VARIABLE
from keepstep.errors import KeepstepError

KEY_FILE = "signing-key"
_KEY_BYTES = 32
_MIN_SECRET_CHARS = 16
_USE_SECRET = f"If the file system keeps no owners or modes, set {SECRET_VARIABLE} instead"


class UntrustedError(KeepstepError):
    """There is no key that could show who wrote a snapshot, or it is not the one that signed it."""


def signing_key(directory: Path, environ: Mapping[str, str] = os.environ) -> bytes:
    """Return the key for the checkpoints in `directory`. Raises UntrustedError or OSError."""
    if secret := environ.get(SECRET_VARIABLE):
        if len(secret) < _MIN_SECRET_CHARS:
            raise UntrustedError(
                f"{SECRET_VARIABLE} is too short: it needs at least {_MIN_SECRET_CHARS} characters"
            )
        return hmac.digest(os.fsencode(secret), b"checkpoint", "sha256")
    path = directory / KEY_FILE
    if not os.path.lexists(path):
        raise UntrustedError(
            f"{path} is missing. Copy it with the checkpoints, or set {SECRET_VARIABLE} as the job that saved them did"
        )
    # Links are not followed: one could lead to another private file, whose contents its author knows.
    with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        _check_private(path, os.fstat(file.fileno()))
        key = file.read(_KEY_BYTES + 1)
    if len(key) != _KEY_BYTES:
        raise UntrustedError(
            f"{path} is damaged: it does not have {_KEY_BYTES} bytes. Restore it from a copy"
        )
    return key


def create_key(directory: Path) -> None:
    """Create the key file, unless it exists. Only one agent of a job calls this. Raises OSError."""
    path = directory / KEY_FILE
    with contextlib.suppress(FileNotFoundError):
        # NFS may have cached an earlier size, which opening the file refreshes.
        if not stat.S_ISREG((found := path.lstat()).st_mode) or found.st_size or path.read_bytes():
            return
        path.unlink()  # a crash or a full disk has left it empty, so it has signed nothing
    # A rename would replace a key whose absence this node has cached.
    with contextlib.suppress(FileExistsError):
        layout.create_private(path, secrets.token_bytes(_KEY_BYTES))


def _check_private(path: Path, found: os.stat_result) -> None:
    if not stat.S_ISREG(found.st_mode):
        raise UntrustedError(f"{path} is not a regular file")
    if found.st_uid != os.geteuid() and found.st_uid != _owner_of_new_files(path.parent):
        raise UntrustedError(
            f"{path} belongs to user {found.st_uid}, who could make this job run any code. If you trust that "
            "user, copy the directory"
        )
    if found.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
        raise UntrustedError(
            f"other users can access {path} (mode {stat.S_IMODE(found.st_mode):o}), and could have forged a "
            f"snapshot. If you trust them, run `chmod 600` on it. {_USE_SECRET}"
        )


def _owner_of_new_files(directory: Path) -> int | None:
    """A file server may map this process's user to another."""
    with contextlib.suppress(OSError), tempfile.TemporaryFile(dir=directory) as file:
        return os.fstat(file.fileno()).st_uid
    return None
