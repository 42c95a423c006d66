"""The names of a checkpoint's files, and durable ways to create and delete them."""

from __future__ import annotations

import contextlib
import errno
import os
import re
import secrets
from collections.abc import Callable
from io import BufferedWriter
from pathlib import Path

from keepstep.system import private_files

MANIFEST = "manifest.json"
DRAFT = "manifest.draft"  # written by the last rank, and turned into the manifest by the commit
PROGRESS = "progress.json"  # beside the checkpoints
ABANDONED = "ABANDONED"  # an empty file: training went on without this checkpoint, which must not be resumed
SUMS = "SHA256SUMS"
DCP_METADATA = ".metadata"
DCP_METADATA_CLAIM = ".metadata.claim"
UNDO_LOG = "undo-log"  # beside the checkpoints: what the script has done to its files
SET_ASIDE = "set-aside"  # beside the checkpoints: the script's files that a resume has taken away
TRIAL_PREFIX = ".keepstep-trial-"  # beside the checkpoints, while a node tries the directory

_MARKER_PREFIX = ".keepstep-"
_OWN_FILE = re.compile(
    r"(manifest\.(json|draft)|SHA256SUMS|ABANDONED|\.metadata(\.claim)?|"
    r"rank-\d+\.(json|state|[0-9a-f]{32}\.buffer)|[0-9a-f]{32}\.distcp)"
    r"((\.[0-9a-f]{8})?\.tmp)?"
)


def index_file(rank: int) -> str:
    """Return the name of the JSON file that lists a rank's tensors."""
    return f"rank-{rank}.json"


def state_file(rank: int) -> str:
    """Return the name of the file with a rank's state other than tensors."""
    return f"rank-{rank}.state"


def buffer_file(rank: int, digest: str) -> str:
    """Return the name of the file with the buffer of one of a rank's data loaders."""
    return f"rank-{rank}.{digest[:32]}.buffer"


def metadata_draft(rank: int) -> str:
    """Return the name under which a rank writes DCP's metadata."""
    return f"{DCP_METADATA}.{rank:08x}.tmp"


def is_own_file(name: str) -> bool:
    """Return whether Keepstep writes files of this name into a checkpoint."""
    return _OWN_FILE.fullmatch(name) is not None


def is_trial(name: str) -> bool:
    """Return whether a file or folder of this name belongs to a trial of the directory."""
    return re.fullmatch(re.escape(TRIAL_PREFIX) + "[0-9a-f]{16}", name) is not None


def is_lost_race(error: OSError) -> bool:
    """Return whether the creation of a file may have failed because another node has created it.

    gcsfuse shows a new file only once it is closed. So several nodes can create it, and all but the first get
    ESTALE when they sync or close it.
    """
    return error.errno in (errno.EEXIST, errno.ESTALE)


def claim(path: Path) -> bool:
    """Create an empty file, and return False if it exists. Several nodes may get True. Raises OSError."""
    try:
        private_files.touch(path, exist_ok=False)
    except OSError as error:
        if not is_lost_race(error):
            raise
        return False
    return True


def _marker(path: Path) -> Path:
    # The marker includes the directory's name, so a copy or a renamed checkpoint belongs to the user.
    return path / f"{_MARKER_PREFIX}{path.name}"


def is_own_directory(path: Path) -> bool:
    """Return whether Keepstep created this directory under this name. It deletes no others."""
    return not os.path.islink(path) and os.path.lexists(_marker(path))


def created_ns(path: Path) -> int | None:
    """Return when Keepstep began the checkpoint at `path`, or None if there is none that it may delete."""
    try:
        return os.lstat(_marker(path)).st_mtime_ns
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return None


def has_checkpoint_files(path: Path) -> bool:
    """Return whether a directory holds some of a checkpoint, under whichever name. Raises OSError."""
    # A copy may lack the marker. Other programs also write manifests, checksums and DCP's metadata.
    return any(
        name.startswith(f"{_MARKER_PREFIX}step-")
        or (is_own_file(name) and name.endswith((".state", ".distcp")))
        for name in os.listdir(path)
    )


def disown(path: Path) -> None:
    """Leave a checkpoint to the user, so that it is never deleted. Raises OSError."""
    _marker(path).unlink(missing_ok=True)


def create(path: Path) -> None:
    """Create a checkpoint's directory, unless another rank has. Raises OSError."""
    private_files.make_users_directory(path.parent)
    private_files.make_directory(path)
    names = os.listdir(path)
    if MANIFEST in names or (names and (path.is_symlink() or _marker(path).name not in names)):
        raise FileExistsError(errno.EEXIST, "The directory is in use", str(path))
    claim(_marker(path))


def remove(path: Path) -> None:
    """Delete Keepstep's files from a checkpoint, and the directory if nothing else is in it. Raises OSError."""
    if not is_own_directory(path):
        return
    with contextlib.suppress(FileNotFoundError):  # another agent has removed the directory
        if os.path.lexists(path / MANIFEST):
            (path / MANIFEST).unlink(missing_ok=True)
            sync(path)  # after a crash, the rest must not look complete
        for name in filter(is_own_file, os.listdir(path)):
            (path / name).unlink(missing_ok=True)
        _marker(path).unlink(missing_ok=True)
        try:
            path.rmdir()
        except OSError:
            # A rank is still writing, or NFS keeps a deleted file that is open: leave it to the next cleanup.
            if any(is_own_file(name) or name.startswith(".nfs") for name in os.listdir(path)):
                private_files.touch(_marker(path))


def open_private(path: Path) -> BufferedWriter:
    """Open a new file with mode 600. Raises OSError."""
    return open(path, "xb", opener=private_files.secret_opener)


def create_private(path: Path, data: bytes) -> None:
    """Write a new file durably, with mode 600. Raises OSError."""
    with open_private(path) as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


def write_atomically(
    path: Path, data: bytes, opener: Callable[[str, int], int] | None = private_files.opener
) -> None:
    """Write a file that is either complete or absent after a crash. The caller syncs the directory."""
    temporary = path.with_name(f"{path.name}.{secrets.token_hex(4)}.tmp")
    try:
        with open(temporary, "xb", opener=opener) as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    except BaseException:
        with contextlib.suppress(OSError):
            temporary.unlink()
        raise


def sync(path: Path) -> None:
    """Flush a file, or a directory's entries, to the disk. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):  # some file systems cannot sync a directory
            raise
    finally:
        os.close(descriptor)
