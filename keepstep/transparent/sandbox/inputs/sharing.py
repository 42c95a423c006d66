"""Passes a rank's history to warm-ups through the agents, in place of model-aware mode's replay log.

A warm-up needs it from the script's first line, long before it gets the rank's snapshot. It holds code, so it is signed.
"""

from __future__ import annotations

import contextlib
import hmac
import os
import socket

from keepstep.errors import WireError
from keepstep.transparent.sandbox.history import History
from keepstep.wire import codec
from keepstep.wire.messages import PROTOCOL_VERSION, Fetch, Fetched, Hello
from keepstep.wire.transport import framing
from keepstep.wire.transport.agent_socket import connect_to_agent
from keepstep.worker.process.connections.agent_client import HANDSHAKE_TIMEOUT_S

_SIGNATURE_BYTES = 32


class SharedHistories:
    """The histories of the job's ranks. Create it before the script can change the environment."""

    def __init__(self) -> None:
        self._socket_path = os.environ.get("KEEPSTEP_SOCKET", "")
        self._token = os.environ.get("KEEPSTEP_TOKEN", "")
        self._job = os.environ.get("KEEPSTEP_JOB", "")

    def signed(self, rank: int, history: bytes) -> bytes:
        """Return what a rank gives its agent."""
        key = hmac.digest(self._token.encode(), f"history/{self._job}/{rank}".encode(), "sha256")
        return hmac.digest(key, history, "sha256") + history

    def fetch(self, rank: int) -> History | None:
        """Return a rank's history, or None if it has not reached its first commit point or no agent answers."""
        hello = Hello(version=PROTOCOL_VERSION, token=self._token, worker=0, pid=os.getpid(), role="fetch")
        with contextlib.suppress(OSError, WireError), socket.socket(socket.AF_UNIX) as agent:
            agent.settimeout(HANDSHAKE_TIMEOUT_S)
            connect_to_agent(agent, self._socket_path)
            framing.send_frame(agent, codec.encode(hello))
            framing.send_frame(agent, codec.encode(Fetch(request=0, what="journal", rank=rank)))
            answer = codec.decode(framing.recv_frame(agent) or b"")
            if isinstance(answer, Fetched) and answer.data is not None:
                history = answer.data[_SIGNATURE_BYTES:]
                if hmac.compare_digest(answer.data, self.signed(rank, history)):
                    return History.decode(history)
        return None
