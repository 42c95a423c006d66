"""Captures a worker's Python stacks by request, then by signal, then with py-spy.

The signal handler reads stacks that other threads may be changing, which can crash the process. A worker is
therefore signalled only if it ignores the request, which means that no thread can get the GIL and the stacks
are stable. A process without a handler is never signalled, and every wait has a deadline.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import sys
import time
from pathlib import Path

from keepstep.agent.workers import procfs
from keepstep.agent.workers.log_files import tail
from keepstep.agent.workers.pool import WorkerProcess
from keepstep.system.code_origin import CodeOrigin, origin_by_name
from keepstep.system.paths import exists
from keepstep.system.subprocesses import run_program
from keepstep.wire.messages import DumpStacks
from keepstep.wire.signals import STACKS_SIGNAL

REQUEST_WAIT_S, HANDLER_WAIT_S = 1.0, 0.5  # a healthy process on a busy machine must not be signalled
MAX_DUMP_BYTES = 1 << 20

_DUMPED_FRAME = re.compile(r'^\s*File "(?P<file>[^"]+)", line (?P<line>\d+) in (?P<name>.+)$')
_PY_SPY_FRAME = re.compile(r"^\s+(?P<name>\S+) \((?P<file>[^()]+):(?P<line>\d+)\)$")


def size(file: Path) -> int:
    """Return the current size of a stack dump file, which is the offset of the next dump."""
    try:
        return file.stat().st_size
    except OSError:
        return 0


def ask(worker: WorkerProcess) -> bool:
    """Request a stack dump without waiting. Return False if the worker is disconnected or not running."""
    if worker.link is None or not _is_running(worker):
        return False
    worker.link.send(DumpStacks())
    return True


def _signal(worker: WorkerProcess) -> bool:
    """Request a stack dump by signal. Return False if the worker has no handler, as the signal would kill it."""
    pid = worker.pid
    if not _is_running(worker) or not exists(worker.stacks) or not procfs.catches(pid, STACKS_SIGNAL):
        return False
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(pid, STACKS_SIGNAL)
        return True
    return False


def _is_running(worker: WorkerProcess) -> bool:
    found = procfs.stat(worker.pid)
    return found is not None and found.state not in "TtZX"


def dumped_since(file: Path, before: int) -> bytes:
    """Return up to MAX_DUMP_BYTES of the dump file after offset `before`."""
    return tail(file, min(size(file) - before, MAX_DUMP_BYTES)) if size(file) > before else b""


async def take(worker: WorkerProcess, deadline: float) -> tuple[bytes, str]:
    """Return the stacks of all threads and their source (faulthandler or py-spy)."""
    if procfs.stat(worker.pid) is None:
        return b"", "the process had exited"
    before = size(worker.stacks)
    for method, wait_s in ((ask, REQUEST_WAIT_S), (_signal, HANDLER_WAIT_S)):
        if method(worker):
            dumped = await wait_for_dump(worker.stacks, before, min(deadline, time.monotonic() + wait_s))
            if dumped:
                return dumped, "faulthandler"
    return await _py_spy(worker.pid, deadline)


def main_thread(stacks: str) -> str:
    """Return the main thread's location, such as "data.py:41 in load", or "" if it is not found."""
    frames = (threads(stacks) or [[]])[-1]
    own = [frame for frame in frames if is_user_code(frame[0])]
    for file, line, name in (own or frames)[:1]:
        return f"{os.path.basename(file)}:{line} in {name}"
    return ""


def threads(stacks: str) -> list[list[tuple[str, int, str]]]:
    """Return each thread's frames, innermost first. The main thread is the last."""
    found: list[tuple[str, list[tuple[str, int, str]]]] = []
    for line in stacks.splitlines():
        if line.startswith(("Thread ", "Current thread ")):
            found.append((line, []))
        elif found and (frame := _DUMPED_FRAME.match(line) or _PY_SPY_FRAME.match(line)):
            found[-1][1].append((frame["file"], int(frame["line"]), frame["name"]))
    # py-spy names the main thread, and faulthandler prints it last.
    return [frames for _, frames in sorted(found, key=lambda thread: '"MainThread"' in thread[0])]


def pending_exception(stacks: str) -> str:
    """Return the traceback of the exception that the main thread was handling, or ""."""
    return "".join(line[2:] for line in stacks.splitlines(keepends=True) if line.startswith("| "))


def is_own_code(file: str) -> bool:
    """Return whether a frame's file is one of Keepstep's."""
    return origin_by_name(file) is CodeOrigin.KEEPSTEP


def is_user_code(file: str) -> bool:
    """Return whether a frame's file belongs to the script, as opposed to Keepstep, Python or a library."""
    return origin_by_name(file) is CodeOrigin.SCRIPT


async def wait_for_dump(file: Path, before: int, deadline: float) -> bytes:
    """Wait until the dump file stops growing or the deadline passes, and return the bytes after `before`."""
    seen = before
    while time.monotonic() < deadline:
        await asyncio.sleep(0.02)
        grown = size(file)
        if grown > before and grown == seen:  # the dump is complete
            break
        seen = grown
    return dumped_since(file, before)


async def _py_spy(pid: int, deadline: float) -> tuple[bytes, str]:
    path = os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()])
    # Without --nonblocking, py-spy would resume a process that was stopped on purpose.
    command = ("py-spy", "dump", "--nonblocking", "--pid", str(pid))
    try:
        child = await run_program(
            *command, timeout_s=deadline - time.monotonic(), env=os.environ | {"PATH": path}
        )
    except TimeoutError:
        return b"", "nowhere: py-spy timed out"
    except (FileNotFoundError, PermissionError):
        return b"", "nowhere: the process does not respond and py-spy is not installed"
    if child.returncode:
        message = child.stderr.decode("utf-8", "backslashreplace").strip()[-200:]
        return b"", f"nowhere: py-spy failed: {message}"
    return child.stdout, "py-spy"
