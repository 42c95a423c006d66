"""The worker's connection to its agent: an authenticated Unix socket and a listener thread.

If the agent is lost, training continues while the client reconnects. It then resends the messages that the
previous agent may not have forwarded. After the orphan timeout without a completed step the process exits, so
that no idle worker is left behind. The client does not otherwise interpret messages.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import socket
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from keepstep import clock
from keepstep.core.message import ResentEvent, resend_key
from keepstep.errors import ProtectionError, WireError
from keepstep.wire import codec
from keepstep.wire.messages import (
    PROTOCOL_VERSION,
    ExitReasonReceived,
    Fenced,
    Fetch,
    Fetched,
    Hello,
    ReplayLogStored,
    Welcome,
)
from keepstep.wire.transport import framing
from keepstep.wire.transport.agent_socket import connect_to_agent
from keepstep.worker.process.connections.liveness import LivenessSockets

HANDSHAKE_TIMEOUT_S = 30.0
FIRST_BACKOFF_S = 0.05
LAST_BACKOFF_S = 1.0
EXIT_ACK_TIMEOUT_S = 10.0
# The latest message of each of these types is resent after a reconnect, because the previous agent may not
# have forwarded it. All are safe to receive twice. Nothing else is kept, so the buffer is bounded.
_RESENT_MESSAGES = (ReplayLogStored, ResentEvent)


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """This worker's identity, from the environment that its agent set."""

    socket_path: str
    token: str
    job: str
    worker: int
    node: str
    slot: int
    segment_path: str  # the shared-memory segment, from KEEPSTEP_PAGE
    run_dir: str

    @classmethod
    def from_environment(cls) -> Identity:
        """Read the identity. Raises ProtectionError with the name of a missing variable."""
        try:
            return cls(
                socket_path=os.environ["KEEPSTEP_SOCKET"],
                token=os.environ["KEEPSTEP_TOKEN"],
                job=os.environ["KEEPSTEP_JOB"],
                worker=int(os.environ["KEEPSTEP_WORKER"]),
                node=os.environ.get("KEEPSTEP_NODE", ""),
                slot=int(os.environ.get("KEEPSTEP_SLOT", "0")),
                segment_path=os.environ["KEEPSTEP_PAGE"],
                run_dir=os.environ["KEEPSTEP_RUN_DIR"],
            )
        except KeyError as missing:
            raise ProtectionError(
                f"{missing.args[0]} is not set: start the script with `keepstep run`."
            ) from None

    def hello(self, role: Any) -> Hello:
        """Return the first message to send on a connection."""
        return Hello(
            version=PROTOCOL_VERSION, token=self.token, worker=self.worker, pid=os.getpid(), role=role
        )

    def open_segment(self, path: str, flags: int) -> int:
        """Like `os.open` for a segment of this node, which the agent provides if a cleanup has removed its file."""
        # The link that replaces such a file is for the agent. It leads elsewhere once that has exited.
        with contextlib.suppress(OSError):
            descriptor = os.open(path, flags | os.O_NOFOLLOW)
            if os.fstat(descriptor).st_uid == os.geteuid():
                return descriptor
            os.close(descriptor)
        return self.request_file(path)

    def request_file(self, path: str) -> int:
        """Return the agent's descriptor of a segment, or of a mirror's memory. Raises OSError."""
        with socket.socket(socket.AF_UNIX) as agent:
            agent.settimeout(HANDSHAKE_TIMEOUT_S)
            connect_to_agent(agent, self.socket_path)
            framing.send_frame(agent, codec.encode(self.hello("segment")))
            framing.send_frame(agent, os.fsencode(path))
            _, descriptors, _, _ = socket.recv_fds(agent, 1, 1)
        if not descriptors:
            raise FileNotFoundError(errno.ENOENT, "the agent has no such shared memory", path)
        os.set_inheritable(descriptors[0], False)
        return descriptors[0]


class AgentClient:
    """A connection to the agent. Any thread may send; `on_message` runs on the listener thread.

    `on_orphaned(seconds)` also runs there, if no agent returns in time. The constructor raises
    ProtectionError if the agent is unreachable or rejects this worker.
    """

    def __init__(
        self,
        identity: Identity,
        on_message: Callable[[Any], None],
        on_orphaned: Callable[[float], None],
        completed_steps: Callable[[], int],
    ) -> None:
        self.identity = identity
        self._on_message = on_message
        self._on_orphaned = on_orphaned
        self._completed_steps = completed_steps
        self._requests = itertools.count(1)
        self._pending_fetches: dict[int, Fetch] = {}
        self._replies: dict[int, Fetched] = {}
        self._changed = threading.Condition()
        self._sending = threading.Lock()
        self._to_resend: OrderedDict[tuple[type, str], Any] = OrderedDict()
        self._connected = True
        self._exit_acks = 0  # exit reasons that an agent has acknowledged
        self._liveness: LivenessSockets | None = None
        try:
            self._socket, first = self._connect()
        except (OSError, WireError) as error:
            raise ProtectionError(
                f"the agent at {identity.socket_path} cannot be reached: {error}"
            ) from error
        if isinstance(first, Fenced):
            raise ProtectionError(f"the agent rejected worker {identity.worker}: {first.reason}")
        if not isinstance(first, Welcome):
            raise ProtectionError("the agent closed the connection: is KEEPSTEP_TOKEN this job's token?")
        self.welcome = first
        self._thread = threading.Thread(target=self._listen, name="keepstep-link", daemon=True)

    def start(self) -> None:
        """Start the listener thread and open the liveness sockets."""
        self._thread.start()
        self._liveness = LivenessSockets(
            self.identity.socket_path, codec.encode(self.identity.hello("pulse"))
        )

    def send(self, message: Any) -> bool:
        """Send one message. Return False if the agent is unreachable; the listener thread reconnects."""
        data = codec.encode(message)
        with self._sending:
            if isinstance(message, _RESENT_MESSAGES):
                self._to_resend[resend_key(message)] = message
                self._to_resend.move_to_end(resend_key(message))
            return self._put(data)

    def deliver(self, message: Any) -> bool:
        """Send this process's exit reason and wait for the acknowledgement, even across an agent restart.

        Returns False on timeout.
        """
        before = self._exit_acks
        self.send(message)
        with self._changed:
            return clock.wait_for(self._changed, lambda: self._exit_acks > before, EXIT_ACK_TIMEOUT_S)

    def fetch(
        self,
        what: Any,
        rank: int,
        *,
        lineage: str = "",
        replicas: Sequence[int] = (),
        timeout_s: float = 30.0,
    ) -> Fetched:
        """Request a rank's state record or replay log from the agent. Raises ProtectionError on timeout.

        Time without an agent does not count towards `timeout_s`. The orphan timeout bounds it.
        """
        number = next(self._requests)
        fetch_request = Fetch(request=number, what=what, rank=rank, lineage=lineage, replicas=tuple(replicas))
        with self._changed:
            self._pending_fetches[number] = fetch_request
        self.send(fetch_request)
        deadline_s = clock.running_s() + timeout_s
        with self._changed:
            try:
                while number not in self._replies:
                    if not self._connected:
                        deadline_s = clock.running_s() + timeout_s
                    left_s = deadline_s - clock.running_s()
                    if left_s <= 0:
                        raise ProtectionError(
                            f"the agent did not send the {what} of rank {rank} in {timeout_s} s"
                        )
                    self._changed.wait(min(left_s, 1.0))
                return self._replies.pop(number)
            finally:
                del self._pending_fetches[number]

    # ---- the connection -------------------------------------------------------------------------

    def _connect(self) -> tuple[socket.socket, Any]:
        """Return a new connection and the agent's first message (None on EOF). Raises OSError, WireError."""
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            connection.settimeout(HANDSHAKE_TIMEOUT_S)
            connect_to_agent(connection, self.identity.socket_path)
            framing.send_frame(connection, codec.encode(self.identity.hello("control")))
            frame = framing.recv_frame(connection)
            connection.settimeout(None)
            return connection, None if frame is None else codec.decode(frame)
        except BaseException:
            connection.close()
            raise

    def _put(self, data: bytes) -> bool:
        try:
            framing.send_frame(self._socket, data)
        except OSError:
            return False
        return True

    def _listen(self) -> None:
        while True:
            self._receive_all()
            self._set_connected(False)
            # Use the lost agent's timeout. A later agent may set a different one.
            limit_s = self.welcome.orphan_timeout_s
            if not self._reconnect(limit_s):
                self._on_orphaned(limit_s)
                return

    def _receive_all(self) -> None:
        """Dispatch messages until the connection ends. A malformed message counts as a lost connection."""
        try:
            while (frame := framing.recv_frame(self._socket)) is not None:
                self._dispatch(codec.decode(frame))
        except (OSError, WireError):
            pass

    def _dispatch(self, message: Any) -> None:
        if not isinstance(message, (Fetched, ExitReasonReceived)):
            self._on_message(message)
            return
        with self._changed:
            if isinstance(message, ExitReasonReceived):
                self._exit_acks += 1
                self._changed.notify_all()
            elif message.request in self._pending_fetches:  # a resent request may be answered twice
                self._replies.setdefault(message.request, message)  # keep the first reply
                self._changed.notify_all()

    def _reconnect(self, limit_s: float) -> bool:
        """Reconnect and resend messages that may have been lost. Return False after the orphan timeout."""
        deadline_s = clock.running_s() + limit_s
        steps = self._completed_steps()
        backoff_s = FIRST_BACKOFF_S
        while (left_s := deadline_s - clock.running_s()) > 0:
            time.sleep(min(backoff_s, left_s))
            backoff_s = min(2 * backoff_s, LAST_BACKOFF_S)
            if self.welcome.outlives_agent and (newest := self._completed_steps()) != steps:
                steps = newest
                deadline_s = clock.running_s() + limit_s
            try:
                connection, first = self._connect()
            except (OSError, WireError):
                continue
            if isinstance(first, Fenced):
                self._on_message(first)
            if not isinstance(first, Welcome):
                connection.close()
                continue
            with self._sending:
                self._socket.close()
                self._socket, self.welcome = connection, first
                with self._changed:
                    pending = list(self._pending_fetches.values())
                for message in [*self._to_resend.values(), *pending]:
                    self._put(codec.encode(message))
            self._set_connected(True)
            if self._liveness is not None:
                self._liveness.reconnect_now()
            return True
        return False

    def _set_connected(self, connected: bool) -> None:
        with self._changed:
            self._connected = connected
            self._changed.notify_all()
