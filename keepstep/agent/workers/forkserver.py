"""The agent's fork servers, which start processes in about 0.1 s because torch is already imported.

With `--preload`, all workers come from one (`Preloader`). Otherwise the spares of transparent mode do, where that is
safe (`SpareForks`). A server exits when its connection closes, including when the agent dies. Its children keep running.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import math
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence

from keepstep import clock
from keepstep.agent.workers import limits, procfs
from keepstep.agent.workers.process import KILL_DEADLINE_S
from keepstep.errors import UsageError
from keepstep.system.event_loop import in_background, outcome_of
from keepstep.system.subprocesses import popen
from keepstep.wire.forking import FORK_TIMEOUT_S, MAX_MESSAGE_BYTES, ForkChannel, WaitingChild, socket_pair

log = logging.getLogger(__name__)

# Importing from a shared file system can take minutes.
IMPORT_TIMEOUT_S = 600.0
# A spare starts normally once it has waited this long for the imports, or they have used no CPU time for that long.
SPARE_WAIT_S = 60.0
STALLED_S = 5.0
RETRY_S = 600.0  # after a server has failed to start or to import, as in an outage of its storage


class ForkServer:
    """A server process. Create it with `start` or `preloading`, which raise OSError."""

    def __init__(self, process: subprocess.Popen[bytes], connection: socket.socket) -> None:
        self._process = process
        self._socket = connection
        self.channel = ForkChannel(connection)

    @classmethod
    async def start(
        cls,
        program: Sequence[str],
        arguments: Sequence[str],
        environment: Mapping[str, str],
        *,
        directory: str | None = None,
        output: int = subprocess.DEVNULL,
        cpus: Collection[int] = (),
    ) -> ForkServer:
        """Start a server.

        Args:
            program: The start of its command line, which the number of its descriptor and `arguments` follow.
            output: The descriptor for its standard output and error.
        """
        connection, child_socket = socket_pair()
        with child_socket, contextlib.ExitStack() as on_error:
            on_error.callback(connection.close)
            number = child_socket.fileno()
            process = await popen(
                [*program, str(number), *arguments],
                cpus=cpus,
                env=environment,
                cwd=directory,
                pass_fds=[number],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
            on_error.pop_all()
        limits.restore_for_child(process.pid)
        return cls(process, connection)

    @classmethod
    async def preloading(cls, modules: str, environment: Mapping[str, str]) -> ForkServer:
        """Start the server of `--preload`. `environment` holds the variables common to all workers."""
        return await cls.start(
            [sys.executable, "-u", "-m", "keepstep.worker.forkserver"], [modules], environment
        )

    async def ready(self) -> str | None:
        """Wait for the imports, and return the reason if forking is unsafe. Raises UsageError if they fail."""
        try:
            data = await _receive(self._socket, IMPORT_TIMEOUT_S)
        except OSError as error:
            raise UsageError(f"the imports did not finish: {error}") from None
        if not data:
            raise UsageError("the imports did not finish: the fork server has exited")
        reply: dict[str, str] = json.loads(data)
        if "error" in reply:
            raise UsageError(f"cannot import {reply['error']}")
        return reply.get("unsafe")

    async def fork(self) -> WaitingChild:
        """Like `ForkChannel.fork`, without blocking the agent. Its order must have a fallback. Raises OSError."""
        link = self.channel.request_child()
        link.setblocking(False)
        try:
            return WaitingChild(self.channel, link, await _receive(link, FORK_TIMEOUT_S))
        except BaseException:
            link.close()
            raise

    def cpu_ticks(self) -> int | None:
        """Return the CPU time that the server has used."""
        found = procfs.stat(self._process.pid)
        return None if found is None else found.cpu_ticks

    def close(self) -> None:
        """Stop the server but not its workers. Idempotent."""
        self.channel.close()
        self._process.kill()
        with contextlib.suppress(subprocess.TimeoutExpired):  # it is stuck in the kernel
            self._process.wait(KILL_DEADLINE_S)


async def _receive(connection: socket.socket, timeout_s: float) -> bytes:
    try:
        async with asyncio.timeout(timeout_s):
            return await asyncio.get_running_loop().sock_recv(connection, MAX_MESSAGE_BYTES)
    except TimeoutError:
        raise TimeoutError(f"the fork server has not answered for {timeout_s:.0f} s") from None


class SpareForks:
    """Provides forked processes for spares. No failure of the server blocks the agent, or keeps a spare from starting.

    The first request starts the server. One that has refused to fork, or has failed to, is not used or started again.
    """

    def __init__(self) -> None:
        self._server: ForkServer | None = None
        self._loading: asyncio.Task[None] | None = None
        self._start_at_s = -math.inf
        self._is_usable = False

    async def child(self, start_server: Callable[[], Awaitable[ForkServer]]) -> WaitingChild | None:
        """Return a child, which the caller must run or discard, or None for a normal start."""
        if clock.running_s() >= self._start_at_s:
            self._start_at_s = math.inf
            self._loading = asyncio.create_task(self._load(start_server))
        deadline_s = clock.running_s() + SPARE_WAIT_S
        while self._loading is not None and not self._loading.done():
            ticks = self._cpu_ticks()
            await asyncio.wait([self._loading], timeout=STALLED_S)
            is_late = self._cpu_ticks() == ticks or clock.running_s() > deadline_s
            if is_late and not self._loading.done():
                log.warning("a spare imports torch itself, because the fork server's imports are slow")
                return None
        if self._server is None or not self._is_usable:
            return None
        try:
            return await self._server.fork()
        except OSError as error:
            # It is not killed, because the exit statuses of its children would be lost with it.
            if self._is_usable:
                _warn_of_imports(f"the fork server has failed ({error})")
            self._is_usable = False
            return None

    def cancel(self) -> None:
        """Provide no more children."""
        self._is_usable = False
        self._start_at_s = math.inf
        if self._loading is not None:
            self._loading.cancel()

    def close(self) -> None:
        """Stop the server, on any thread. Call `cancel` first."""
        if self._server is not None:
            self._server.close()

    def _cpu_ticks(self) -> int | None:
        return None if self._server is None else self._server.cpu_ticks()

    async def _load(self, start_server: Callable[[], Awaitable[ForkServer]]) -> None:
        self._server = None
        try:
            self._server = await start_server()
            # Many scripts cannot be forked, so that is no warning. The server's log has the reason.
            self._is_usable = await self._server.ready() is None
        except (OSError, UsageError) as error:
            _warn_of_imports(str(error))
            self._start_at_s = clock.running_s() + RETRY_S
        if self._server is not None and not self._is_usable:
            in_background(self._server.close)


def _warn_of_imports(reason: str) -> None:
    log.warning("spares and drills import torch themselves, and are not forked: %s", reason)


class Preloader:
    """Starts the fork server of `--preload`.

    Attributes:
        server: After `load`, None if workers start normally.
    """

    def __init__(self) -> None:
        self.server: ForkServer | None = None
        self._loading: asyncio.Task[None] | None = None

    async def load(self, modules: str, environment: Callable[[], Mapping[str, str]]) -> None:
        """Wait for the imports. The first call begins them, as does the first after a failure. Raises UsageError."""
        if self._loading is None:
            self._loading = asyncio.create_task(self._load(modules, environment()))
        await outcome_of(self._loading)

    def cancel(self) -> None:
        """Cancel the calls of `load`."""
        if self._loading is not None:
            self._loading.cancel()

    def close(self) -> None:
        """Stop the server, on any thread. Forked workers keep running."""
        if self.server is not None:
            self.server.close()

    async def _load(self, modules: str, environment: Mapping[str, str]) -> None:
        try:
            self.server = await ForkServer.preloading(modules, environment)
            reason = await self.server.ready()
        except (OSError, UsageError) as error:
            if self.server is not None:
                in_background(self.server.close)
            self.server = None
            self._loading = None
            raise UsageError(f"--preload: {error}") from None
        if reason:
            log.warning("--preload is ignored: %s", reason)
            await asyncio.to_thread(self.server.close)  # releasing a CUDA context can take seconds
            self.server = None
