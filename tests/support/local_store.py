"""The agent's store and its real clients in one thread, for exchanges in which no rank has to wait."""

from __future__ import annotations

import select

from keepstep.agent.store import GenerationStore, StoreSession
from keepstep.wire import codec
from keepstep.wire.messages import StoreReply, StoreRequest
from keepstep.wire.transport import framing
from keepstep.worker.groups.store import AgentStore


class LocalStore:
    """Counts the requests and bytes of all its clients."""

    def __init__(self) -> None:
        self.store = GenerationStore()
        self.requests = 0
        self.traffic_bytes = 0

    def client(self) -> AgentStore:
        client = AgentStore("g0/")
        # Each reply is there at once.
        client._connection._poll = lambda event, timeout_s: event == select.POLLIN
        client.connect(lambda register: register(_Socket(self)))
        return client

    def key_count(self) -> int:
        replies: list[StoreReply] = []
        self.store.serve(StoreRequest(request=1, op="num_keys", keys=()), replies.append)
        return replies[0].number


class _Socket:
    def __init__(self, server: LocalStore) -> None:
        self._server = server
        self._unread = bytearray()
        self._session = StoreSession(server.store, self._reply)

    def _reply(self, reply: StoreReply) -> None:
        self._unread += framing.frame(codec.encode(reply))

    def settimeout(self, timeout_s: float) -> None:
        pass

    def sendall(self, data: bytes) -> None:
        self._session.received(data[framing.HEADER_BYTES :])
        self._server.requests += 1
        self._server.traffic_bytes += len(data) + len(self._unread)

    def recv_into(self, view: memoryview) -> int:
        count = min(len(view), len(self._unread))
        view[:count] = self._unread[:count]
        del self._unread[:count]
        return count
