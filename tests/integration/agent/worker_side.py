"""A minimal worker client, without torch, for the scripts that the agent tests run."""

from __future__ import annotations

import os
import socket
from typing import Any

from keepstep.core.events import WorkerIdle
from keepstep.wire import codec
from keepstep.wire.memory.shared_memory import WorkerSegment
from keepstep.wire.messages import PROTOCOL_VERSION, Hello, StoreReply, StoreRequest, Welcome
from keepstep.wire.transport import framing
from keepstep.wire.transport.agent_socket import connect_to_agent

WORKER = int(os.environ["KEEPSTEP_WORKER"])


class Connection:
    """A connection to the agent that has sent its Hello."""

    def __init__(self, role: Any = "control", **changed: Any) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(30)
        connect_to_agent(self.sock, os.environ["KEEPSTEP_SOCKET"])
        hello = {
            "version": PROTOCOL_VERSION,
            "token": os.environ["KEEPSTEP_TOKEN"],
            "worker": WORKER,
            "pid": os.getpid(),
            "role": role,
        }
        self.send(Hello(**(hello | changed)))

    def send(self, message: Any) -> None:
        framing.send_frame(self.sock, codec.encode(message))

    def receive(self) -> Any:
        """Return the next message, or None if the agent closed the connection."""
        frame = framing.recv_frame(self.sock)
        return None if frame is None else codec.decode(frame)

    def expect(self, kind: type) -> Any:
        message = self.receive()
        assert isinstance(message, kind), message
        return message

    def ask(self, op: Any, *keys: str, **rest: Any) -> StoreReply:
        self.send(StoreRequest(request=1, op=op, keys=keys, **rest))
        return self.expect(StoreReply)


def connect_idle(readiness: str = "warm") -> Connection:
    """Connect, wait for Welcome and report as idle."""
    connection = Connection()
    connection.expect(Welcome)
    connection.send(WorkerIdle(worker=WORKER, readiness=readiness))
    return connection


def segment() -> WorkerSegment:
    return WorkerSegment.open(os.environ["KEEPSTEP_PAGE"])
