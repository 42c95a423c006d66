"""Prestarted processes, which have run the script's imports when a rank has to restart on its own slot.

Such a process is a spare of transparent mode without a worker ID, so the controller does not know it. It runs the
script in the sandbox until that needs its rank. There it waits on a pipe for the variables of its slot's next worker,
and exits if the pipe closes first. See `keepstep.worker.session.startup.spare_start` for its side.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path

from keepstep.agent.workers import limits
from keepstep.agent.workers.log_files import log_paths
from keepstep.agent.workers.log_storage import LogStorage
from keepstep.agent.workers.process import Process
from keepstep.core.launch import IDENTITY_PIPE_VARIABLE
from keepstep.core.process_status import describe_status
from keepstep.system.host_memory import read_host_memory

MEMORY_SHARE = 0.25  # of what is available beyond the headroom, for all prestarted processes of a node
MEMORY_CHECK_S = 1.0
_IDENTITY = ("KEEPSTEP_WORKER", "KEEPSTEP_PAGE", "KEEPSTEP_STACKS", "TORCHELASTIC_ERROR_FILE")
_LOG_PREFIX = "successor-of"

log = logging.getLogger(__name__)


def has_room_for(size_bytes: int) -> bool:
    """Return whether prestarted processes may take this much more memory."""
    memory = read_host_memory()
    return size_bytes <= MEMORY_SHARE * (memory.available_bytes - memory.headroom_bytes)


def warn_of_cold_start(worker: int, reason: str) -> None:
    """Say that a worker has no prestarted successor."""
    log.warning("a restart of worker %s in place will include the script's imports: %s", worker, reason)


def _without_identity(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name not in _IDENTITY}


class PrestartedProcess:
    """The future successor of the worker `predecessor`. Await `start` before any other call."""

    def __init__(self, logs: LogStorage, predecessor: int) -> None:
        self._logs = logs
        self._log_paths = log_paths(logs.run_dir, predecessor, _LOG_PREFIX)
        self._predecessor = predecessor
        self._on_exit: Callable[[], None] = self._exited_while_idle

    async def start(self, start: Callable[..., Awaitable[Process]], environment: Mapping[str, str]) -> None:
        """Start the process. Raises OSError.

        Args:
            start: Like `Process.start`, with the command, directory and CPUs of a spare on that slot.
            environment: That of such a spare, with any worker ID.
        """
        self._environment = _without_identity(environment)
        # The sandbox and the cleanup only need the directory.
        segment = Path(environment["KEEPSTEP_PAGE"]).with_name("prestarted")
        with contextlib.ExitStack() as inherited, contextlib.ExitStack() as on_error:
            reader, writer = os.pipe()
            inherited.callback(os.close, reader)
            self._pipe = on_error.enter_context(open(writer, "wb", buffering=0))
            async with self._logs.opened(*self._log_paths) as (stdout, stderr):
                self._process = await start(
                    self._environment | {"KEEPSTEP_PAGE": str(segment), IDENTITY_PIPE_VARIABLE: str(reader)},
                    stdout=stdout,
                    stderr=stderr,
                    on_exit=lambda: self._on_exit(),
                    pass_fds=[reader],
                )
            on_error.pop_all()
        limits.restore_for_child(self._process.pid)
        self._timer = asyncio.get_running_loop().call_later(MEMORY_CHECK_S, self._check_memory)

    async def assign(
        self, worker: int, environment: Mapping[str, str], on_exit: Callable[[], None]
    ) -> Process | None:
        """Make it `worker` and return it. If it has exited or has another environment, discard it and return None."""
        if not self._pipe.closed and _without_identity(environment) == self._environment:
            with contextlib.suppress(OSError):
                targets = log_paths(self._logs.run_dir, worker)
                await self._logs.rename(dict(zip(self._log_paths, targets, strict=True)))
                if not self._pipe.closed:
                    identity = {name: environment[name] for name in _IDENTITY}
                    self._pipe.write(json.dumps(identity).encode() + b"\n")
                    self._end_wait(on_exit)
                    return self._process
        self.discard()
        return None

    def discard(self) -> None:
        """Kill the process and remove its logs, unless it has exited or become a worker."""
        if self._pipe.closed:
            return
        self._process.kill()
        self._end_wait()
        self._logs.thread.run(self._remove_logs)

    async def end(self) -> None:
        """Discard the process, and wait for its exit."""
        self.discard()
        await self._process.end()

    def _end_wait(self, on_exit: Callable[[], None] = lambda: None) -> None:
        self._on_exit = on_exit
        self._timer.cancel()
        self._pipe.close()

    def _remove_logs(self) -> None:
        for path in self._log_paths:
            with contextlib.suppress(OSError):
                path.unlink()

    def _exited_while_idle(self) -> None:
        self._end_wait()
        fate = describe_status(self._process.status, False)
        warn_of_cold_start(self._predecessor, f"its prestarted process {fate} (see {self._log_paths[-1]})")

    def _check_memory(self) -> None:
        if has_room_for(0):
            self._timer = asyncio.get_running_loop().call_later(MEMORY_CHECK_S, self._check_memory)
        else:
            self.discard()
            warn_of_cold_start(self._predecessor, "its prestarted process was ended, because memory is short")
