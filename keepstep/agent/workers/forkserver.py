"""The agent's fork servers, which start processes in about 0.1 s because torch is already imported.

With `--preload`, all workers come from one (`Preloader`). Otherwise the spares of transparent mode do, where that is
safe (`SpareForks`). A server exits when its connection closes, including when the agent dies. Its children keep running.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from keepstep import clock
from keepstep.agent.workers import limits, procfs
from keepstep.agent.workers.process import KILL_DEADLINE_S
from keepstep.errors import UsageError
from keepstep.wire.forking import FORK_TIMEOUT_S, MAX_MESSAGE_BYTES, ForkChannel, WaitingChild, socket_pair

log = logging.getLogger(__name__)

# Importing from a shared file system can take minutes.
IMPORT_TIMEOUT_S = 600.0
# A spare starts normally once it has waited this long for the imports, or they have used no CPU time for that long.
SPARE_WAIT_S = 60.0
STALLED_S = 5.0


class ForkServer:
    """A server process. The constructor raises OSError.

    Args:
        program: The start of its command line, which the number of its descriptor and `arguments` follow.
        output: The descriptor for its standard output and error.
    """

    def __init__(
        self,
        program: Sequence[str],
        arguments: Sequence[str],
        environment: Mapping[str, str],
        *,
        directory: str | None = None,
        output: int = subprocess.DEVNULL,
    ) -> None:
        self._socket, child_socket = socket_pair()
        self.channel = ForkChannel(self._socket)
        with child_socket:
            number = child_socket.fileno()
            self._process = subprocess.Popen(
                [*program, str(number), *arguments],
                env=environment,
                cwd=directory,
                pass_fds=[number],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        limits.restore_for_child(self._process.pid)

    @classmethod
    def preloading(cls, modules: str, environment: Mapping[str, str]) -> ForkServer:
        """Start the server of `--preload`. `environment` holds the variables common to all workers."""
        return cls([sys.executable, "-u", "-m", "keepstep.worker.forkserver"], [modules], environment)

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

    The first request starts the server. One that has refused or failed is not used or started again.
    """

    def __init__(self) -> None:
        self._server: ForkServer | None = None
        self._loading: asyncio.Task[None] | None = None
        self._requests: set[asyncio.Task[WaitingChild | None]] = set()
        self._is_usable = True

    def request(
        self, start_server: Callable[[], ForkServer], use: Callable[[WaitingChild | None], None]
    ) -> None:
        """Call `use`, now or later, with a child or with None for a normal start. A child that it leaves is ended."""
        if self._is_usable and self._server is None:
            try:
                self._server = start_server()
                self._loading = asyncio.create_task(self._load(self._server))
            except (OSError, UsageError) as error:
                self._give_up(str(error))
        if self._is_usable:
            request = asyncio.create_task(self._fork())
            self._requests.add(request)
            request.add_done_callback(partial(self._deliver, use))
        else:
            use(None)

    def cancel(self) -> None:
        """Drop all requests, and take no more."""
        self._is_usable = False
        for task in filter(None, (*self._requests, self._loading)):
            task.cancel()
        self._requests.clear()

    def close(self) -> None:
        """Stop the server, on any thread. Call `cancel` first."""
        if self._server is not None:
            self._server.close()

    async def _load(self, server: ForkServer) -> None:
        try:
            # Many scripts cannot be forked, so that is no warning. The server's log has the reason.
            if await server.ready() is not None:
                self._is_usable = False
        except UsageError as error:
            self._give_up(str(error))
        if not self._is_usable:
            asyncio.get_running_loop().run_in_executor(None, server.close)

    async def _fork(self) -> WaitingChild | None:
        assert self._server is not None and self._loading is not None
        deadline_s = clock.running_s() + SPARE_WAIT_S
        while not self._loading.done():
            ticks = self._server.cpu_ticks()
            await asyncio.wait([self._loading], timeout=STALLED_S)
            is_late = self._server.cpu_ticks() == ticks or clock.running_s() > deadline_s
            if is_late and not self._loading.done():
                log.warning("a spare imports torch itself, because the fork server's imports are slow")
                return None
        try:
            return await self._server.fork() if self._is_usable else None
        except OSError as error:
            # It is not killed, because the exit statuses of its children would be lost with it.
            self._give_up(f"the fork server has failed ({error})")
            return None

    def _deliver(
        self, use: Callable[[WaitingChild | None], None], request: asyncio.Task[WaitingChild | None]
    ) -> None:
        child = None if request.cancelled() else request.result()
        try:
            if request in self._requests:
                self._requests.remove(request)
                use(child)
        finally:
            if child is not None:
                child.discard()

    def _give_up(self, reason: str) -> None:
        if self._is_usable:
            log.warning("spares and drills import torch themselves, and are not forked: %s", reason)
        self._is_usable = False


class Preloader:
    """Starts the fork server and defers worker starts until its imports have finished."""

    def __init__(self) -> None:
        self._server: ForkServer | None = None
        self._loading: asyncio.Task[None] | None = None
        self._error: UsageError | None = None

    @property
    def server(self) -> ForkServer | None:
        """The fork server, or None if workers start normally. Raises UsageError if the imports failed."""
        if self._error is not None:
            raise self._error
        return self._server

    def load(self, modules: str, environment: Callable[[], Mapping[str, str]]) -> None:
        """Start the imports. Only the first call has an effect and evaluates `environment()`."""
        if self._loading is None:
            self._server = ForkServer.preloading(modules, environment())
            self._loading = asyncio.create_task(self._load(self._server))

    def when_loaded(self, start: Callable[[], None]) -> None:
        """Call `start` once the imports have ended, which may be now."""
        if self._loading is None or self._loading.done():
            start()
        else:
            self._loading.add_done_callback(lambda _: start())

    def close(self) -> None:
        """Stop the server. Forked workers keep running."""
        if self._server is not None:
            self._server.close()

    async def _load(self, server: ForkServer) -> None:
        try:
            if reason := await server.ready():
                self._server = None
                log.warning(
                    "--preload is ignored: %s, so forked workers could not use a GPU. "
                    "Remove that module from --preload.",
                    reason,
                )
                await asyncio.to_thread(server.close)  # releasing a CUDA context can take seconds
        except UsageError as error:
            self._error = UsageError(f"--preload: {error}")
