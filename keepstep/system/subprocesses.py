"""Starts programs from an event loop.

`subprocess.Popen` returns once the child has changed its directory and loaded its program, and both may wait for a
file server. `asyncio.create_subprocess_exec` makes that call on the loop itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Collection, Sequence
from concurrent.futures import Future
from typing import IO, Any

from keepstep.system.event_loop import call_into, in_background, outcome_of

KILL_WAIT_S = 2.0

if sys.version_info < (3, 11, 5):  # these hold the GIL until a child of vfork has loaded its program
    vars(subprocess)["_USE_VFORK"] = False


async def popen(
    command: Sequence[str], *, cpus: Collection[int] = (), **options: Any
) -> subprocess.Popen[bytes]:
    """Call `subprocess.Popen` in a thread. After a cancellation, the process is killed if it still starts.

    Args:
        cpus: Those that the child is bound to from its first instruction.
    """
    is_wanted = True

    def start() -> subprocess.Popen[bytes]:
        if not is_wanted:  # the caller may have closed the descriptors
            raise ChildProcessError("the start was cancelled")
        with contextlib.ExitStack() as stack:
            if cpus:
                stack.callback(os.sched_setaffinity, 0, os.sched_getaffinity(0))
                os.sched_setaffinity(0, cpus)
            return subprocess.Popen(command, **options)

    start.__qualname__ = f"popen({command[0]})"  # a program on dead storage must not take the others' threads
    try:
        return await outcome_of(asyncio.get_running_loop().run_in_executor(None, start), kill_and_reap)
    finally:
        is_wanted = False


def kill_and_reap(process: subprocess.Popen[bytes]) -> None:
    """Kill a child, and wait for it in the background."""
    process.kill()
    in_background(process.wait, KILL_WAIT_S)


class HelperProcess:
    """A child with the interface of `asyncio.subprocess.Process`. Create it with `start`."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self.pid = process.pid
        self.stdin: asyncio.WriteTransport | None = None
        self.stdout: asyncio.StreamReader | None = None
        self.stderr: asyncio.StreamReader | None = None
        self._process = process
        status: Future[int] = Future()
        self._exited = asyncio.wrap_future(status)
        threading.Thread(
            target=call_into, args=(status, process.wait), name="keepstep-wait", daemon=True
        ).start()

    @classmethod
    async def start(cls, *command: str, **options: Any) -> HelperProcess:
        """Start a program with the options of `subprocess.Popen`. Raises OSError."""
        process = await popen(command, bufsize=0, **options)
        helper = cls(process)
        try:
            helper.stdout = await _reader_of(process.stdout)
            helper.stderr = await _reader_of(process.stderr)
            if process.stdin is not None:
                loop = asyncio.get_running_loop()
                helper.stdin, _ = await loop.connect_write_pipe(asyncio.Protocol, process.stdin)
        except BaseException:
            helper.kill()
            raise
        return helper

    @property
    def returncode(self) -> int | None:
        return self._process.returncode

    async def wait(self) -> int:
        return await outcome_of(self._exited)

    async def communicate(self) -> tuple[bytes, bytes]:
        """Wait for the exit, and return the rest of stdout and stderr."""
        output, errors = await asyncio.gather(_rest_of(self.stdout), _rest_of(self.stderr))
        await self.wait()
        return output, errors

    def terminate(self) -> None:
        self._process.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self._process.kill()


async def run_program(*command: str, timeout_s: float, **options: Any) -> subprocess.CompletedProcess[bytes]:
    """Run a program without input, and capture its output. Raises OSError, which includes TimeoutError."""
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    helper = None
    try:
        async with asyncio.timeout(timeout_s):
            helper = await HelperProcess.start(*command, **(streams | options))
            output, errors = await helper.communicate()
            return subprocess.CompletedProcess(command, await helper.wait(), output, errors)
    finally:
        if helper is not None and helper.returncode is None:
            helper.kill()
            with contextlib.suppress(TimeoutError):  # it is stuck in the kernel
                await asyncio.wait_for(helper.communicate(), KILL_WAIT_S)


async def _reader_of(pipe: IO[bytes] | None) -> asyncio.StreamReader | None:
    if pipe is None:
        return None
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), pipe)
    return reader


async def _rest_of(reader: asyncio.StreamReader | None) -> bytes:
    return b"" if reader is None else await reader.read()
