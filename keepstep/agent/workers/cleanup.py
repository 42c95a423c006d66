"""Creates and removes the agent's directories, and finds leftover processes by their environment.

The segment directory and the socket directory each hold a file that names their owner. A later agent uses it
to distinguish a dead agent's leftovers from a running job.
"""

from __future__ import annotations

import contextlib
import glob
import logging
import os
import re
import shutil
import signal
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path

from keepstep.agent.undo.service import store_leftovers
from keepstep.agent.workers import procfs, stale_locks
from keepstep.inputs.temporary_space import with_room_first
from keepstep.system.mounts import MountGuard
from keepstep.wire.identity import pid_scope

SHARED_MEMORY = Path("/dev/shm")
SOCKETS = Path("/tmp")
# A Unix socket's path is limited to 107 bytes, and those of multiprocessing are up to 54 longer than this directory.
_MAX_SOCKET_PARENT_BYTES = 50
PREFIX = "keepstep-"
SWEEP_DEADLINE_S = 3.0
MANAGER_WAIT_S = 5.0  # torch_shm_manager cleans up 2 s after its last client has ended

log = logging.getLogger(__name__)

OWNER = "owner"
CREATED_FILE = "created"
SEGMENT_DIR_FILE = "pages"
_JOB = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")


def make_segment_dir(job: str, node: str) -> Path:
    """Create this node's private directory for shared-memory segments.

    Raises OSError, or ValueError if the job name is invalid or the job already has an agent for this node.
    """
    if not _JOB.fullmatch(job):
        raise ValueError(f"job name {job!r} must be 1 to 64 letters, digits, dots, dashes")
    folder = SHARED_MEMORY / f"{PREFIX}{job}" / node
    folder.parent.mkdir(mode=0o700, exist_ok=True)
    try:
        folder.mkdir(mode=0o700)
    except FileExistsError:
        raise ValueError(f"job {job} already has an agent for {node} on this machine ({folder})") from None
    try:
        created_ns = folder.stat().st_mtime_ns
        own(folder)
        # The sandbox needs to know when the directory was created, and a restored one is younger.
        (folder / CREATED_FILE).write_text(str(created_ns))
    except OSError as error:
        remove(folder)
        raise OSError(error.errno, error.strerror, str(folder)) from None
    return folder


def socket_parents() -> list[str]:
    """Return where a socket directory may be, in order of preference."""
    chosen = os.environ.get("TMPDIR", "")
    is_usable = os.path.isabs(chosen) and len(os.fsencode(chosen)) <= _MAX_SOCKET_PARENT_BYTES
    return with_room_first(
        [
            str(SOCKETS),
            chosen if is_usable else "",
            MountGuard().resolve("/var/tmp") or "",
            str(SHARED_MEMORY),
        ]
    )


def make_socket_dir() -> Path:
    """Create a private socket directory with a short path. Raises OSError, which names all that were tried."""
    failures = []
    for parent in socket_parents():
        try:
            with contextlib.ExitStack() as undo:
                folder = Path(tempfile.mkdtemp(prefix=PREFIX, dir=parent))
                undo.callback(remove, folder)
                own(folder)
                undo.pop_all()
                return folder
        except OSError as error:
            failures.append(f"{parent} ({error.strerror})")
    raise OSError(f"cannot create a directory in {', '.join(failures)}: free some space, or set TMPDIR")


def remake_socket_dir(folder: Path) -> None:
    """Recreate the previous agent's socket directory, the only path that its workers know. Raises OSError."""
    folder.mkdir(mode=0o700, exist_ok=True)
    if not is_owned_by_user(folder):
        raise PermissionError(f"{folder} belongs to another user")
    own(folder)


def link_socket_dir(socket_dir: Path, segment_dir: Path) -> None:
    """Link a socket directory to its workers, so that it is kept for the next agent while they run."""
    (socket_dir / SEGMENT_DIR_FILE).write_text(str(segment_dir))


def remove(folder: Path) -> None:
    """Remove an agent's directory, and the job's parent directory once it is empty.

    Also removes the semaphores of spawned DataLoader workers and the locks in caches, which killed workers leave.
    """
    stale_locks.sweep(folder)
    shutil.rmtree(folder, ignore_errors=True)
    if folder.parent.name.startswith(PREFIX):
        remove_semaphores(folder)
        with contextlib.suppress(OSError):
            folder.parent.rmdir()


def remove_semaphores(segment_dir: Path, *, only_of_dead: bool = False) -> None:
    """Remove the semaphores of the directory's workers and drills. See `keepstep.worker.process.semaphores`."""
    pattern = re.compile(re.escape(f"sem.{segment_dir.parent.name}-{segment_dir.name}+") + r"(\d+)-\w+")
    with contextlib.suppress(OSError):  # the next sweep tries again
        for found in filter(None, map(pattern.fullmatch, os.listdir(SHARED_MEMORY))):
            if not (only_of_dead and os.path.exists(f"/proc/{found[1]}")):
                (SHARED_MEMORY / found[0]).unlink(missing_ok=True)


def users_of(segment_dir: Path) -> list[int]:
    """Return the workers with a segment in this directory and all their descendants."""
    return [pid for pid, variables in procfs.environments() if _uses(segment_dir, variables)]


def _uses(segment_dir: Path, variables: Mapping[str, str]) -> bool:
    return variables.get("KEEPSTEP_PAGE", "").startswith(f"{segment_dir}/")


def _is_memory_manager(pid: int) -> bool:
    """Return whether a process removes the batches that the sharing strategy `file_system` leaves in /dev/shm."""
    return procfs.read(pid, "comm") == b"torch_shm_manag\n"  # the kernel keeps 15 characters


def kill_users_of(segment_dir: Path) -> bool:
    """Kill all processes that use the directory. Return False if some outlast SIGKILL by SWEEP_DEADLINE_S.

    PyTorch's managers of shared memory get MANAGER_WAIT_S to end by themselves.
    """
    deadline = time.monotonic() + SWEEP_DEADLINE_S
    managers_deadline = time.monotonic() + MANAGER_WAIT_S
    while found := users_of(segment_dir):
        if time.monotonic() < managers_deadline:
            found = [pid for pid in found if not _is_memory_manager(pid)]
        if not found:
            time.sleep(0.1)
            deadline = time.monotonic() + SWEEP_DEADLINE_S
            continue
        if time.monotonic() > deadline:
            log.error("cannot kill processes that are stuck in the kernel: %s", found)
            return False
        for pid in found:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.01)  # give the kernel time to terminate them
    return True


def kill_orphans(segment_dir: Path, living: Mapping[int, int]) -> int:
    """Kill the directory's processes that belong to no live worker, and return how many there were.

    `living` maps workers to their PIDs. What a prestarted worker has started early lacks its ID, but has its session.
    """
    found = [
        pid
        for pid, variables in procfs.environments()
        if _uses(segment_dir, variables)
        and variables.get("KEEPSTEP_WORKER", "") not in map(str, living)
        and ((stat := procfs.stat(pid)) is None or stat.session not in living.values())
        and not _is_memory_manager(pid)
    ]
    for pid in found:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signal.SIGKILL)
    return len(found)


def remove_stale() -> list[Path]:
    """Remove and return the directories of agents that died without cleaning up.

    Directories with live workers are kept, including the socket directory. A restarted agent adopts those
    workers, or else they exit by themselves.
    """
    removed = []
    candidates = _find(SHARED_MEMORY, f"{PREFIX}*/*/{OWNER}")
    for parent in socket_parents():
        candidates += _find(Path(parent), f"{PREFIX}*/{OWNER}")
    for owner in candidates:
        folder = owner.parent
        if not is_owned_by_user(folder) or _owner_is_alive(owner) or users_of(_segment_dir_of(folder)):
            continue
        if not _owner_is_alive(owner):  # an agent may have adopted it during the search for its users
            store_leftovers(folder)
            remove(folder)
            removed.append(folder)
    return removed


def _find(root: Path, pattern: str) -> list[Path]:
    """Like `Path.glob`, which raises before Python 3.12 if another job removes its folder during the scan."""
    return [root / name for name in glob.glob(pattern, root_dir=root, include_hidden=True)]


def own(folder: Path) -> None:
    """Record this process as the directory's owner."""
    found = procfs.stat(os.getpid())
    started = 0 if found is None else found.started
    (folder / OWNER).write_text(f"{os.getpid()} {started} {pid_scope()}\n")


def _segment_dir_of(folder: Path) -> Path:
    """Return the segment directory that a socket directory links to, or else the directory itself."""
    try:
        return Path((folder / SEGMENT_DIR_FILE).read_text())
    except OSError:
        return folder


def is_owned_by_user(folder: Path) -> bool:
    """Return whether a directory belongs to this user and is not a symlink."""
    try:
        status = folder.lstat()
    except OSError:
        return False
    return status.st_uid == os.getuid() and not folder.is_symlink()


def _owner_is_alive(owner: Path) -> bool:
    try:
        pid_text, started_text, scope = owner.read_text().split()
        pid, started = int(pid_text), int(started_text)
    except (OSError, ValueError):
        return True  # still being written, or in an unknown format
    # Containers may share /dev/shm, and machines may share /tmp. Release 0.2.0 wrote the second form.
    if scope not in (pid_scope(), f"pid:[{pid_scope().partition('/')[2]}]"):
        return True
    found = procfs.stat(pid)
    return found is not None and found.state not in "ZX" and found.started == started
