"""The client of the fork server, which starts workers in about 0.1 s because torch is already imported.

The server (`keepstep.worker.forkserver`) exits when this connection closes, including when the agent dies.
Forked workers keep running.
"""

from __future__ import annotations

import asyncio
import json
import logging
import socket
import subprocess
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from keepstep.errors import UsageError

log = logging.getLogger(__name__)

# Importing from a shared file system can take minutes. A fork takes milliseconds and blocks the agent.
IMPORT_TIMEOUT_S = 600.0
FORK_TIMEOUT_S = 10.0
_MAX_MESSAGE_BYTES = 1 << 16


class ForkServer:
    """A server process that has imported `modules`. `environment` holds the variables common to all workers."""

    def __init__(self, modules: str, environment: Mapping[str, str]) -> None:
        self._socket, child_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with child_socket:
            number = child_socket.fileno()
            self._process = subprocess.Popen(
                [sys.executable, "-u", "-m", "keepstep.worker.forkserver", str(number), modules],
                env=environment,
                pass_fds=[number],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )

    async def ready(self) -> str | None:
        """Wait for the imports, and return the reason if they made forking unsafe. Raises UsageError if one fails."""
        self._socket.setblocking(False)
        try:
            reply = self._read(
                await asyncio.wait_for(
                    asyncio.get_running_loop().sock_recv(self._socket, _MAX_MESSAGE_BYTES), IMPORT_TIMEOUT_S
                )
            )
        except (OSError, TimeoutError) as error:
            raise UsageError(f"--preload: the imports did not finish: {error or 'timed out'}") from None
        if "error" in reply:
            raise UsageError(f"--preload: cannot import {reply['error']}")
        self._socket.settimeout(FORK_TIMEOUT_S)
        return reply.get("unsafe")

    def fork(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        *,
        directory: str | None,
        stdout: int,
        stderr: int,
        cpus: Collection[int] = (),
        stdin: int | None = None,
    ) -> int:
        """Start `[python, -u, ...]` and return its PID. Raises OSError."""
        request = {
            "command": list(command),
            "environment": dict(environment),
            "directory": directory,
            "cpus": sorted(cpus),
        }
        streams = [stdout, stderr] if stdin is None else [stdout, stderr, stdin]
        socket.send_fds(self._socket, [json.dumps(request).encode()], streams)
        reply = self._read(self._socket.recv(_MAX_MESSAGE_BYTES))
        if "error" in reply:
            raise OSError(reply["error"])
        return int(reply["pid"])

    def reap(self, pid: int) -> None:
        """Let the server reap a worker whose exit status has been read, which frees its PID."""
        try:
            self._socket.send(json.dumps({"reap": pid}).encode())
        except OSError:
            pass  # the server has exited and no longer holds the PID

    def close(self) -> None:
        """Stop the server but not its workers. Idempotent."""
        self._socket.close()
        if self._process.poll() is None:
            self._process.kill()
            self._process.wait()

    @staticmethod
    def _read(data: bytes) -> dict[str, Any]:
        if not data:
            raise OSError("the fork server has exited")
        return dict(json.loads(data))


class Preloader:
    """Starts the fork server and defers worker starts until its imports have finished."""

    def __init__(self) -> None:
        self._server: ForkServer | None = None
        self._loading: asyncio.Task[None] | None = None
        self._error: UsageError | None = None
        self._deferred: dict[int, Callable[[], None]] = {}  # by worker

    @property
    def server(self) -> ForkServer | None:
        """The fork server, or None if workers start normally. Raises UsageError if the imports failed."""
        if self._error is not None:
            raise self._error
        return self._server

    def load(self, modules: str, environment: Callable[[], Mapping[str, str]]) -> None:
        """Start the imports. Only the first call has an effect and evaluates `environment()`."""
        if self._loading is None:
            self._server = ForkServer(modules, environment())
            self._loading = asyncio.create_task(self._load(self._server))
            self._loading.add_done_callback(self._start_deferred)

    def defer_start(self, worker: int, start: Callable[[], None]) -> bool:
        """If the imports are still running, schedule `start()` for when they finish and return True."""
        if self._loading is None or self._loading.done():
            return False
        self._deferred[worker] = start
        return True

    def cancel_start(self, worker: int) -> bool:
        """Cancel a worker's deferred start, and return whether there was one."""
        return self._deferred.pop(worker, None) is not None

    def close(self) -> None:
        """Stop the server. Forked workers keep running."""
        if self._server is not None:
            self._server.close()

    def _start_deferred(self, _: asyncio.Task[None]) -> None:
        deferred, self._deferred = self._deferred, {}
        for start in deferred.values():
            start()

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
            self._error = error
