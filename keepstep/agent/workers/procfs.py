"""Readers for /proc that return None or an empty result instead of raising if the process is gone.

Read `cmdline` and `environ` only in a thread: they wait for a process that is paging from a file server.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Container, Iterator
from dataclasses import dataclass

EXEC_WAIT_S = 1.0  # for all the processes of one search
_PF_EXITING = 0x4
_READ_CALL = {"x86_64": b"0", "aarch64": b"63", "ppc64le": b"3"}.get(os.uname().machine)


@dataclass(frozen=True, slots=True)
class Stat:
    """Selected fields of /proc/PID/stat.

    Attributes:
        cpu_ticks: The process's own CPU time.
        started: The start time in ticks since boot, used to detect PID reuse.
        children_ticks: The CPU time of reaped children.
        exit_code: The status in waitpid(2) format, valid once `ending` is set.
        ending: Whether the main thread is exiting.
        has_program: False during execve(2), in a zombie and in a kernel thread. The environment then reads as empty.
    """

    state: str
    group: int
    session: int
    cpu_ticks: int
    started: int
    children_ticks: int = 0
    exit_code: int = 0
    ending: bool = False
    threads: int = 1
    page_faults: int = 0
    has_program: bool = True


def read(pid: int, name: str, limit: int = 64 << 10) -> bytes | None:
    """Return up to `limit` bytes of /proc/PID/name."""
    try:
        descriptor = os.open(f"/proc/{pid}/{name}", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return None
    try:
        return os.read(descriptor, limit)
    except OSError:  # the process has just exited, or permission is denied
        return None
    finally:
        os.close(descriptor)


def stat(pid: int) -> Stat | None:
    """Return the state and times of a process, which may be a zombie."""
    line = read(pid, "stat", 4096)
    if not line:
        return None
    # The name in parentheses may itself contain spaces and parentheses, so split at the last one.
    fields = line[line.rindex(b")") + 2 :].split()
    return Stat(
        state=fields[0].decode(),
        group=int(fields[2]),
        session=int(fields[3]),
        cpu_ticks=int(fields[11]) + int(fields[12]),
        started=int(fields[19]),
        children_ticks=int(fields[13]) + int(fields[14]),
        exit_code=int(fields[49]) if len(fields) > 49 else 0,
        ending=bool(int(fields[6]) & _PF_EXITING),
        threads=int(fields[17]),
        page_faults=int(fields[7]) + int(fields[9]),
        has_program=int(fields[23]) != 0,  # the address of its code
    )


def io_bytes(pid: int) -> int | None:
    """Return the bytes read and written through system calls, or None if that is not readable."""
    text = read(pid, "io", 4096)
    if not text:
        return None
    counters = dict(line.split(b": ") for line in text.splitlines())
    return int(counters.get(b"rchar", 0)) + int(counters.get(b"wchar", 0))


def is_reading_input(pid: int) -> bool:
    """Return whether a process's main thread sleeps in a read of this process's standard input.

    The result is False where the kernel does not show the system calls of a child.
    """
    call = (read(pid, "syscall", 256) or b"").split()
    if not call or call[0] != _READ_CALL:
        return False
    try:  # PyTorch's debugger opens the input again, under another descriptor
        return os.readlink(f"/proc/{pid}/fd/{int(call[1], 16)}") == os.readlink("/proc/self/fd/0")
    except OSError:
        return False


def environment(pid: int) -> dict[str, str]:
    """Return the environment that a process was started with, as far as it is readable."""
    block = read(pid, "environ", 1 << 20) or b""
    pairs = (item.partition(b"=") for item in block.split(b"\0") if b"=" in item)
    return {os.fsdecode(name): os.fsdecode(value) for name, _, value in pairs}


def environments() -> Iterator[tuple[int, dict[str, str]]]:
    """Yield each process with its environment. Wait for those in execve(2), which show none."""
    until_s = time.monotonic() + EXEC_WAIT_S
    for pid in pids():
        while not (found := environment(pid)) and time.monotonic() < until_s and was_loading_program(pid):
            time.sleep(0.001)
        yield pid, found


def was_loading_program(pid: int) -> bool:
    """Return whether an environment has just read as empty only because of execve(2), which is slow on shared storage."""
    # Leave other users' processes alone, because `stat` may block. Session 0 is that of the kernel's threads.
    if read(pid, "environ", 1) is None or (found := stat(pid)) is None or found.ending or not found.session:
        return False
    return not found.has_program or bool(environment(pid))


def pids() -> list[int]:
    """Return the PIDs of all processes."""
    return [int(name) for name in os.listdir("/proc") if name.isdecimal()]


def pids_in(leaders: Container[int], leader_of: Callable[[int], int]) -> list[int]:
    """Return the members of sessions (with `os.getsid`) or groups (`os.getpgid`).

    It reads no other process's `stat`, which waits while that one closes a file on a dead server in execve(2).
    """
    members = []
    for pid in pids():
        with contextlib.suppress(OSError):
            if leader_of(pid) in leaders:
                members.append(pid)
    return members


def catches(pid: int, signal_number: int) -> bool:
    """Return whether a process has a handler for a signal."""
    for line in (read(pid, "status") or b"").splitlines():
        if line.startswith(b"SigCgt:"):
            return bool(int(line.split()[1], 16) >> (signal_number - 1) & 1)
    return False
