"""Removes the lock files that dead workers and drills have left in shared caches. See `keepstep.wire.held_locks`."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import re
import signal
import threading
from pathlib import Path

from keepstep.agent.workers import procfs
from keepstep.wire.held_locks import NOTE_PREFIX, HeldLock

SWEEP_INTERVAL_S = 1.0
_NOTE = re.compile(rf"{NOTE_PREFIX}(\d+)-(\d+)-\d+")
# Of two threads that have checked the same lock, the second could remove its successor.
_sweeping = threading.Lock()

log = logging.getLogger(__name__)


def notes_of_dead(segment_dir: Path) -> dict[Path, int]:
    """Return the notes whose holders have ended, with their PIDs. It reads only shared memory and /proc."""
    found = {}
    with contextlib.suppress(OSError):
        for note in filter(None, map(_NOTE.fullmatch, os.listdir(segment_dir))):
            pid = int(note[1])
            if _has_ended(pid, started=int(note[2])):
                found[segment_dir / note[0]] = pid
    return found


def sweep(segment_dir: Path) -> None:
    """Remove the locks of processes that have ended. It may block on the cache's file server."""
    if not _sweeping.acquire(timeout=SWEEP_INTERVAL_S):
        return
    try:
        for note, pid in notes_of_dead(segment_dir).items():
            if _kill_session(pid, segment_dir):
                continue  # the next sweep finds them gone
            with contextlib.suppress(OSError):  # the next sweep tries again
                _remove_lock(note)
                note.unlink()
    finally:
        _sweeping.release()


def _has_ended(pid: int, started: int) -> bool:
    if (found := procfs.stat(pid)) is None:
        # The read also fails if this process has no free descriptor.
        return not os.path.exists(f"/proc/{pid}")
    return found.started != started or found.ending or found.state in "ZX"


def _kill_session(leader: int, segment_dir: Path) -> bool:
    """Kill what a dead holder has started, and return whether any of that may still run.

    Ninja gives each compiler a process group, so they survive the holder's. They would write into the next build.
    """
    if (reused := procfs.stat(leader)) is not None and not _has_ended(leader, reused.started):
        return False
    may_have_members = False
    for pid in procfs.pids():
        found = procfs.stat(pid)
        if found is None or found.session != leader or found.ending:
            continue
        environment = procfs.environment(pid)
        if environment.get("KEEPSTEP_PAGE", "").startswith(f"{segment_dir}/"):
            may_have_members = True
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        elif not environment and procfs.was_loading_program(pid):
            may_have_members = True
    return may_have_members


def _remove_lock(note: Path) -> None:
    try:
        lock = HeldLock(**json.loads(note.read_bytes()))
        with open(lock.path, "rb") as file:  # opening makes NFS fetch the current attributes
            found = os.fstat(file.fileno())
    except (FileNotFoundError, ValueError, TypeError):  # the lock is gone, or the note was not finished
        return
    if (found.st_ino, found.st_ctime_ns) != (lock.inode, lock.changed_ns):
        return
    if lock.abandoned_marker is not None:
        Path(lock.abandoned_marker).touch()
    os.unlink(lock.path)
    log.info("removed the lock %s, whose holder has ended", lock.path)
