"""The protocol of a fork server (`keepstep.worker.process.forking`), whose clients are an agent and the spares it has forked.

A client sends the server one end of a new socket. The server forks, and the child sends its PID over that socket and
waits for a `ForkOrder`. It exits if the socket closes first, so a client that stops waiting never gets a second process.
"""

from __future__ import annotations

import contextlib
import json
import socket
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field

# A fork takes milliseconds.
FORK_TIMEOUT_S = 10.0
MAX_MESSAGE_BYTES = 1 << 20  # the socket's own limit is lower
MAX_DESCRIPTORS = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class ForkOrder:
    """The process that a child of the server becomes.

    Attributes:
        command: `[python, -u, ...]`.
        fallback: The program that the child executes if it cannot stand for a new interpreter. Without one, the
            client waits until the child is set up, and gets the error.
    """

    command: list[str]
    environment: dict[str, str]
    directory: str | None
    cpus: list[int] = field(default_factory=list)
    fallback: list[str] | None = None


def socket_pair() -> tuple[socket.socket, socket.socket]:
    """Return connected sockets that keep the boundaries of messages."""
    return socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)


class WaitingChild:
    """A forked process without an order, and its first message. The constructor raises OSError."""

    def __init__(self, channel: ForkChannel, link: socket.socket, greeting: bytes) -> None:
        if not greeting:
            raise OSError("the fork server has exited, or cannot fork")
        self.channel = channel
        self.pid = int(greeting)
        self._link = link

    def run(self, order: ForkOrder, descriptors: Mapping[int, int]) -> None:
        """Send the order. `descriptors` are this process's, by the number that they get there. Raises OSError."""
        message = json.dumps({"order": asdict(order), "numbers": list(descriptors)})
        try:
            socket.send_fds(self._link, [message.encode()], list(descriptors.values()))
            # The child closes its end once it is set up.
            if order.fallback is None and (problem := self._link.recv(MAX_MESSAGE_BYTES)):
                raise OSError(problem.decode())
        except OSError:
            self.discard()
            raise
        self._link.close()

    def discard(self) -> None:
        """End the process, unless it has its order."""
        if self._link.fileno() >= 0:
            self._link.close()
            self.channel.release(self.pid)


class ForkChannel:
    """A client's connection. Sending never blocks, and each answer has a socket of its own, so threads may share it."""

    def __init__(self, connection: socket.socket) -> None:
        connection.setblocking(False)
        self._connection = connection

    def request_child(self) -> socket.socket:
        """Ask for a fork, and return the socket on which the child will greet. Raises OSError."""
        return self._ask({"fork": True})

    def fork(self) -> WaitingChild:
        """Ask for a fork, and wait for the child. Raises OSError."""
        link = self.request_child()
        try:
            return WaitingChild(self, link, link.recv(MAX_MESSAGE_BYTES))
        except OSError:
            link.close()
            raise

    def exit_status(self, pid: int) -> int | None:
        """Return an exited child's exit code or negated signal number, or None if the server does not tell."""
        try:
            with self._ask({"status": pid}) as link:
                return int(link.recv(MAX_MESSAGE_BYTES))
        except (OSError, ValueError):
            return None

    def release(self, pid: int) -> None:
        """Let the server reap a child. Until then its PID is not reused, and its exit status can be read."""
        with contextlib.suppress(OSError):  # a server that has exited holds no PID
            self._connection.send(json.dumps({"release": pid}).encode())

    def close(self) -> None:
        """Release all children that were forked for this client. They keep running."""
        self._connection.close()

    def _ask(self, request: Mapping[str, int]) -> socket.socket:
        ours, theirs = socket_pair()
        with theirs:
            try:
                socket.send_fds(self._connection, [json.dumps(request).encode()], [theirs.fileno()])
            except OSError:
                ours.close()
                raise
        ours.settimeout(FORK_TIMEOUT_S)
        return ours
