"""The lock that gives a ledger one writer, also on a file system whose locks are local or missing.

The holder takes `flock` where there is one, and keeps rewriting the lock file with its name and a counter. A process
that finds the file watches it, unless it can tell that the holder is dead. A silent holder may only have been stopped,
so each holder checks that the file still names it.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import secrets
import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from keepstep.errors import UsageError
from keepstep.system import private_files
from keepstep.wire.identity import pid_scope

RENEW_S = 2.0
POLL_S = 0.25
# Polls are counted instead of seconds, because a file server that hangs also keeps the holder from renewing.
SILENT_POLLS = 40
RECORD_BYTES = 512  # a constant size, so that a renewal needs no free space
_CREATE = os.O_RDWR | os.O_CREAT | os.O_EXCL


class LockLostError(OSError):
    """The lock file has been removed, or names another process."""


class WriterLock:
    """Holds the lock of `ledger`. Its owner calls `renew` every RENEW_S, from one thread.

    Args:
        take_over: Replace a silent holder on another machine even if it has the `flock`. An NFS server keeps a dead
            machine's locks for minutes, or with version 3 until that machine returns.

    Raises:
        UsageError: If another process holds the lock.
        OSError: If the lock file cannot be created.
    """

    def __init__(self, ledger: Path, *, take_over: bool = False) -> None:
        self._ledger = ledger
        self._path = ledger.with_name(f"{ledger.name}-lock")
        self._id = secrets.token_hex(8)
        self._holder = {"host": socket.gethostname(), "machine": pid_scope(), "pid": os.getpid()}
        self._renewals = 0
        self._confirmed_s = float("-inf")
        self._descriptors = contextlib.ExitStack()
        try:
            # Releases up to 0.5 lock only the directory, which NFS does on one machine.
            if _flock(self._open(ledger.parent, os.O_RDONLY | os.O_DIRECTORY)) is False:
                raise self._busy({})
            self._fd = self._acquire(take_over)
            self.renew()
        except BaseException:
            self._descriptors.close()
            raise

    def renew(self) -> None:
        """Show that the holder is alive. After a failure, the next call tries again."""
        try:
            self._write_record()
            self.confirm()
        except OSError:
            # A descriptor fails for good once an NFS server has dropped its lock, as it does after an outage.
            with contextlib.suppress(OSError):
                self.confirm()
                self._use(os.open(self._path, os.O_RDWR))

    def regain(self, is_ledger_unchanged: Callable[[], bool]) -> None:
        """Take a lost lock again if it is free and nobody has appended. Raises OSError otherwise."""
        if self._read() is None and is_ledger_unchanged():
            self._use(private_files.opener(self._path, _CREATE))
            self._renewals = 0
            self._write_record()
        self.confirm()

    def _use(self, fd: int) -> None:
        """Put `fd` in the place of the lock file's descriptor, whose number the other thread may be using."""
        os.dup2(fd, self._fd, inheritable=False)
        os.close(fd)
        _flock(self._fd)

    def _write_record(self) -> None:
        # The counter has a fixed width, so that a read during this write finds valid JSON.
        record = {**self._holder, "id": self._id, "renewals": f"{self._renewals:012}"}
        # A successor makes a new file, so a late write to this descriptor cannot change its record.
        os.pwrite(self._fd, json.dumps(record).encode().ljust(RECORD_BYTES), 0)
        os.fdatasync(self._fd)
        self._renewals += 1

    def confirm(self, max_age_s: float = 0.0) -> None:
        """Raise LockLostError unless the lock is still held, or was within `max_age_s`. Raises OSError."""
        now_s = time.monotonic()
        if now_s - self._confirmed_s < max_age_s:
            return
        holder = self._read()
        # On a full disk, the file can be created but stays empty.
        if holder is not None and (holder.get("id") == self._id or not (holder or self._renewals)):
            self._confirmed_s = now_s
            return
        self._confirmed_s = float("-inf")
        raise LockLostError(f"another process{_place(holder or {})} has taken over or removed {self._path}")

    def release(self) -> None:
        """Give up the lock. A file that cannot be removed only makes the next writer wait."""
        with contextlib.suppress(OSError), self._descriptors:
            self.confirm()
            self._path.unlink()

    def _acquire(self, take_over: bool) -> int:
        with contextlib.suppress(FileExistsError):
            return self._create()
        with contextlib.suppress(FileNotFoundError):  # the holder has just released it
            fd = self._open(self._path, os.O_RDWR)
            is_locked = _flock(fd)
            holder = self._read() or {}
            if is_locked is False and not take_over:
                raise self._busy(holder)
            if is_locked is not False and _is_dead(holder, has_flock=bool(is_locked)):
                return fd  # reusing the file needs no space or quota
            self._wait_for_silence(holder, SILENT_POLLS * (3 if is_locked is False else 1))
            self._path.unlink()
        try:
            return self._create()
        except FileExistsError:
            raise self._busy(self._read() or {}) from None

    def _wait_for_silence(self, holder: dict[str, Any], polls: int) -> None:
        """Raise UsageError if the record changes, and FileNotFoundError if it is removed."""
        for _ in range(polls):
            time.sleep(POLL_S)
            latest = self._read()
            if latest is None:
                raise FileNotFoundError(self._path)
            if latest != holder:
                raise self._busy(latest)

    def _create(self) -> int:
        fd = self._open(self._path, _CREATE)
        _flock(fd)
        return fd

    def _open(self, path: Path, flags: int) -> int:
        fd = private_files.opener(path, flags)
        self._descriptors.callback(os.close, fd)
        return fd

    def _read(self) -> dict[str, Any] | None:
        """Return the record, which is empty if it is invalid, or None. Opening a file refreshes its cached data."""
        try:
            with self._path.open("rb") as file:
                return dict(json.loads(file.read(RECORD_BYTES)))
        except FileNotFoundError:
            return None
        except (ValueError, TypeError):
            return {}

    def _busy(self, holder: dict[str, Any]) -> UsageError:
        return UsageError(f"{self._ledger} is being written by another controller{_place(holder)}")


def _place(holder: dict[str, Any]) -> str:
    return f" (process {holder.get('pid')} on {holder['host']})" if "host" in holder else ""


def _flock(fd: int) -> bool | None:
    """Return whether the lock was taken, or None if the file system has no locks."""
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    except OSError:
        return None
    return True


def _is_dead(holder: dict[str, Any], *, has_flock: bool) -> bool:
    """Return whether the holder is known to have exited, which only its own machine can know."""
    ours = pid_scope()
    theirs = str(holder.get("machine"))
    if not ours:
        return False
    if theirs != ours:  # containers with the same boot ID share their locks
        return has_flock and theirs.partition("/")[0] == ours.partition("/")[0]
    try:
        return Path(f"/proc/{holder.get('pid')}/stat").read_bytes().rpartition(b") ")[2].startswith(b"Z")
    except (FileNotFoundError, ProcessLookupError):
        return True
