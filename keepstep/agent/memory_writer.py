"""Runs the process that saves ranks from the agents' memory, and looks up their state for it.

That needs torch, which an agent does not import. The process is `keepstep.transparent.checkpointing.memory_main`.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import subprocess
from collections.abc import Callable

from keepstep.agent.config import AgentConfig
from keepstep.agent.workers.environment import memory_writer_environment, memory_writer_program
from keepstep.agent.workers.log_storage import LogStorage
from keepstep.core.actions import Announce, SaveFromMemory
from keepstep.core.events import Event, MemoryOffered, MemorySaved
from keepstep.errors import WireError
from keepstep.system.subprocesses import kill_and_reap, popen
from keepstep.wire import codec
from keepstep.wire.messages import Fetch, Fetched, JobSpec
from keepstep.wire.transport import framing

LOG_NAME = "checkpoint-writer-{node}.log"


class MemoryWriter:
    """Answers `SaveFromMemory`, with one process per request."""

    def __init__(
        self,
        config: AgentConfig,
        logs: LogStorage,
        fetch: Callable[[Fetch, Callable[[Fetched], None]], None],
        send: Callable[[Event], None],
    ) -> None:
        self._config = config
        self._logs = logs
        self._fetch = fetch
        self._send = send
        self._request: SaveFromMemory | None = None
        self._reply: Event | None = None

    async def serve(self, request: SaveFromMemory, spec: JobSpec, announce: Announce) -> None:
        """Execute a new request, or send the reply to a repeated one again."""
        if request != self._request:
            assert spec.checkpoints is not None
            self._request = request
            self._reply = None
            try:
                reply = await asyncio.wait_for(self._run(request, spec, announce), spec.checkpoints.timeout_s)
            except (OSError, EOFError, WireError) as error:
                log = LOG_NAME.format(node=request.node)
                reason = f"its writer has failed with {error!r} (see logs/{log} in the run directory)"
                reply = MemorySaved(node=request.node, serial=request.serial, error=reason)
            if request is self._request:
                self._reply = reply
        if self._reply is not None:
            self._send(self._reply)

    async def _run(self, request: SaveFromMemory, spec: JobSpec, announce: Announce) -> Event:
        ours, theirs = socket.socketpair()
        with contextlib.ExitStack() as stack:
            with theirs:
                reader, writer = await asyncio.open_connection(sock=ours)
                stack.callback(writer.close)
                process = await self._start(spec, theirs)
            stack.callback(kill_and_reap, process)

            def send(message: object) -> None:
                writer.write(framing.frame(codec.encode(message)))

            send(request)
            send(announce)
            while True:
                size_bytes = framing.payload_length(await reader.readexactly(framing.HEADER_BYTES))
                message = codec.decode(await reader.readexactly(size_bytes))
                if isinstance(message, MemoryOffered | MemorySaved):
                    return message
                self._fetch(message, send)

    async def _start(self, spec: JobSpec, connection: socket.socket) -> subprocess.Popen[bytes]:
        config = self._config
        assert spec.checkpoints is not None
        path = self._logs.run_dir / "logs" / LOG_NAME.format(node=config.node)
        async with self._logs.opened(path) as (output,):
            return await popen(
                [*memory_writer_program(), spec.job, spec.checkpoints.directory],
                env=memory_writer_environment(spec, config.token, config.tls),
                stdin=connection.fileno(),
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
