"""Try a checkpoint or run directory with the file operations that a job needs there.

Functions that are not coroutines may block on a file server. Reasons name neither the node nor a trial's files,
so that equal problems have equal texts.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import hmac
import os
import secrets
import shutil
import stat
from collections.abc import Iterator, Mapping
from pathlib import Path

from keepstep.checkpoint import layout, signing
from keepstep.core.directories import SECRET_VARIABLE, DirectoryTrial
from keepstep.errors import KeepstepError
from keepstep.ledger.rundir import refresh_names
from keepstep.system import private_files
from keepstep.system.paths import exists

TIMEOUT_S = 20.0
_DATA = b"Keepstep is trying this directory.\n"


class _OperationError(KeepstepError):
    """An operation of a trial has failed."""


def new_trial_name() -> str:
    """Return a name that no client has looked up, so none has cached its absence."""
    return layout.TRIAL_PREFIX + secrets.token_hex(8)


def timeout_reason(subject: str) -> str:
    return f"{subject} has not answered within {TIMEOUT_S:g} s"


async def why_run_directory_fails(directory: Path) -> str | None:
    """Return why logs, the ledger or the token cannot be kept in `directory`, or None."""
    try:
        async with asyncio.timeout(TIMEOUT_S):
            return await asyncio.to_thread(_try_run_directory, directory)
    except TimeoutError:
        return timeout_reason("its file system")


def _try_run_directory(directory: Path) -> str | None:
    try:
        with _tried_file(directory) as file:
            with (
                _operation("appending to a file"),
                open(file, "ab", buffering=0, opener=private_files.opener) as stream,
            ):
                stream.write(_DATA)
                os.fsync(stream.fileno())
                with _operation("reading a file that is being written"):
                    _require_content(file, 2 * _DATA)
            with _operation("overwriting a file"), open(file, "r+b") as existing:
                existing.write(_DATA)
            mode = _exposing_mode(file)
    except _OperationError as error:
        return f"{error}. Repair that, or choose another --log-dir"
    if mode:
        return (
            f"private files get mode {mode:o}, so others may read the job's token. Choose another --log-dir"
        )
    return None


def try_checkpoint_directory(
    directory: Path, mark: str, environ: Mapping[str, str], *, writes_mark: bool, creates: bool
) -> DirectoryTrial:
    """Try what a save does, and look for the file `mark`.

    Args:
        writes_mark: Whether to write that file first. It stays until `remove_trials`.
        creates: Whether to create the directory if it is missing.
    """
    try:
        with _operation("creating the directory"):
            if creates:
                private_files.make_users_directory(directory)
        with _operation("opening the directory"):
            refresh_names(directory)
            if not exists(directory):
                reason = f"{directory} does not exist. Mount the same file system on all nodes"
                return DirectoryTrial(checkpoint_problem=reason)
        with _tried_file(directory) as file:
            mode = _exposing_mode(file)
        if writes_mark:
            with _operation("creating a file"):
                private_files.touch(directory / mark)
        with _operation("listing the directory"):
            # As in a save, this node has just changed the directory, which makes NFS drop a cached listing.
            names = os.listdir(directory)
            if writes_mark and mark not in names:
                raise OSError(errno.ENOENT, "A new file is not listed")
    except _OperationError as error:
        return DirectoryTrial(
            checkpoint_problem=f"{error} in {directory}. Repair that, or choose another --checkpoint-dir"
        )
    secret = environ.get(SECRET_VARIABLE, "")
    key_problem = None
    if mode and not secret:
        key_problem = f"private files get mode {mode:o}, so {directory} cannot hold the signing key. Set {SECRET_VARIABLE}"
    # A lookup before the key's creation could hide it from the ranks.
    elif secret or signing.KEY_FILE in names:
        try:
            signing.signing_key(directory, environ)
        except (signing.UntrustedError, OSError) as error:
            key_problem = str(error)
    return DirectoryTrial(
        key_problem=key_problem,
        sees_mark=mark in names,
        secret_digest=hmac.digest(os.fsencode(secret), mark.encode(), "sha256").hex()[:6],
    )


def remove_trials(directory: Path) -> None:
    """Delete the marks, and whatever killed agents have left of their trials."""
    with contextlib.suppress(OSError):
        for name in filter(layout.is_trial, os.listdir(directory)):
            try:
                (directory / name).unlink()
            except OSError:
                shutil.rmtree(directory / name, ignore_errors=True)


@contextlib.contextmanager
def _tried_file(directory: Path) -> Iterator[Path]:
    """Yield a private file that has replaced another in a new folder, and then delete that folder."""
    folder = directory / new_trial_name()
    draft = folder / "draft"
    file = folder / "file"
    try:
        with _operation("creating a folder"):
            folder.mkdir(0o700)  # fails if the directory is missing
        with _operation("writing a file"):
            private_files.touch(file)
            layout.create_private(draft, _DATA)
        with _operation("renaming a file"):
            draft.replace(file)
        with _operation("syncing a folder"):
            layout.sync(folder)
        with _operation("reading a file"):
            _require_content(file, _DATA)
            yield file
        with _operation("deleting a file"):
            file.unlink()
    finally:
        shutil.rmtree(folder, ignore_errors=True)


@contextlib.contextmanager
def _operation(name: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise _OperationError(f"{name} fails ({error.strerror})") from None


def _require_content(file: Path, content: bytes) -> None:
    if file.read_bytes() != content:
        raise OSError(errno.EIO, "It differs from what was written")


def _exposing_mode(file: Path) -> int | None:
    """Return the mode of a private file, if the file system has opened it to other users."""
    mode = stat.S_IMODE(file.stat().st_mode)
    return mode if mode & (stat.S_IRWXG | stat.S_IRWXO) else None
