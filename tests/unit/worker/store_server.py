"""An agent's store server, run in a thread of the test process."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Callable
from pathlib import Path

from keepstep.agent.store import GenerationStore, StoreSession, encode_reply
from keepstep.wire.messages import StoreReply
from keepstep.wire.transport.framing import frame, read_frame
from keepstep.worker.groups.store import AgentStore


class StoreServer:
    """Serves a store. It counts the requests of all clients, and the bytes of the values in its replies."""

    def __init__(self, folder: Path) -> None:
        self.requests = 0
        self.value_bytes_sent = 0
        self._path = str(folder / "store")
        self._store = GenerationStore()
        self._writers: set[asyncio.StreamWriter] = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)
        self._thread.start()
        self.start()

    def stop(self) -> None:
        """Lose all connections and keys, as a killed agent does."""

        async def stop() -> None:
            self._server.close()
            self._store = GenerationStore()
            while self._writers:
                self._writers.pop().transport.abort()
            await asyncio.sleep(0)

        self._run(stop())

    def start(self) -> None:
        """Listen, also after `stop`."""
        self._server = self._run(asyncio.start_unix_server(self._serve, self._path, backlog=4096))

    def _run(self, work: object) -> asyncio.Server:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()  # type: ignore[arg-type, return-value]

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.add(writer)

        def send(reply: StoreReply) -> None:
            self.value_bytes_sent += sum(map(len, reply.values))
            writer.write(frame(encode_reply(reply)))

        session = StoreSession(self._store, send)
        while (data := await read_frame(reader)) is not None:
            self.requests += 1
            session.received(data)
        writer.close()

    def dial(self, own: Callable[[socket.socket], None]) -> socket.socket:
        """Open a connection, for `AgentStore.connect`."""
        sock = socket.socket(socket.AF_UNIX)
        own(sock)
        sock.connect(self._path)
        return sock

    def client(self, prefix: str = "g0/") -> AgentStore:
        """Return a connected client for one rank."""
        store = AgentStore(prefix)
        store.connect(self.dial)
        return store

    def close(self) -> None:
        """Stop the thread. Close the clients first."""

        async def close() -> None:
            self._server.close()
            await asyncio.sleep(0)

        self._run(close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()
