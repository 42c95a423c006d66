"""The agent's reconnecting WebSocket client for the controller.

Events queue in the outbox while the controller is unreachable.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import inspect
import logging
import random
import sys
import termios
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from websockets import connect
from websockets.exceptions import ConnectionClosed, InvalidHandshake

from keepstep import clock
from keepstep.agent.control.outbox import Outbox
from keepstep.core.events import Event, WorkerSuspected
from keepstep.errors import ProtectionError, WireError
from keepstep.inputs.redaction import Redactor
from keepstep.wire.codec import decode, encode
from keepstep.wire.messages import AgentHello, AgentWelcome, Answer
from keepstep.wire.times import to_relative_time
from keepstep.wire.transport.auth import AGENT, CHALLENGE_HEADER, CONTROLLER, new_challenge, prove, same_token
from keepstep.wire.transport.framing import MAX_FRAME_BYTES
from keepstep.wire.transport.tls import TlsFiles, failure_reason

if TYPE_CHECKING:
    from websockets.asyncio.client import ClientConnection

CONNECT_TIMEOUT_S = 5.0
NEXT_ADDRESS_S = 0.25  # delay before also trying a host's next address (RFC 8305, section 8)
FIRST_BACKOFF_S = 0.05
MAX_BACKOFF_S = 2.0
WATCH_INTERVAL_S = 0.25
ACK_POLL_INTERVAL_S = 0.02  # interval for checking whether sent bytes were acknowledged
PING_INTERVAL_S = 5.0  # minimum
PING_TIMEOUT_S = 15.0
CLOSE_LEAVING = 4001  # close code of an agent that leaves permanently
# Close codes that reject an agent permanently: policy violation and the private range.
_REJECTION_CODES = (1008, *range(4000, 5000))
CLOSE_PROTOCOL_MISMATCH = 4400
# The subset that an unrelated server at the controller's address would send (wrong token or protocol).
_UNRELATED_SERVER_CODES = (1008, CLOSE_PROTOCOL_MISMATCH, 4401)

log = logging.getLogger(__name__)


class ProtocolMismatchError(ProtectionError):
    """The first controller that this agent reached uses a different protocol version."""


class ControllerConnection:
    """Keeps one connection to the controller open until cancelled.

    `on_welcome` runs on every connect, before the first action. `on_action` runs for each message. While
    `has_job()` is true, the client keeps retrying even if an unrelated server answers at the controller's
    address. `lost_since_s` is the `clock.running_s` of the last contact, or None while connected.
    """

    def __init__(
        self,
        url: str,
        hello: Callable[[], AgentHello],
        on_welcome: Callable[[AgentWelcome], None],
        on_action: Callable[[Any], Awaitable[None]],
        *,
        token: str,
        redactor: Redactor,
        named: bool = True,
        tls: TlsFiles | None = None,
        log_line: Callable[[str, str], None] | None = None,
        has_job: Callable[[], bool] = lambda: False,
    ) -> None:
        self._token = token
        self._redactor = redactor
        self._tls = tls
        self._notify = log_line or (lambda text, level: None)
        self._last_error = ""
        self._connected_before = False
        self._socket: ClientConnection | None = None
        self._connection_task: asyncio.Task[None] | None = None
        self._leaving: asyncio.Task[None] | None = None
        self._url = url
        self._named = named  # the user supplied the host name; false after a failover
        self._hello = hello
        self._on_welcome = on_welcome
        self._on_action = on_action
        self._has_job = has_job
        self._heartbeat_s = 1.0
        self._ping_s = PING_INTERVAL_S
        self._node = ""
        self._outbox = Outbox()
        self._backoff_s = FIRST_BACKOFF_S
        self._idle = asyncio.Event()
        self.lost_since_s: float | None = clock.running_s()
        self.outage_limit_s: float | None = None
        self._last_sent_s = 0.0  # time of the last send
        self._last_pong_s = 0.0  # time of the controller's last pong

    def send(self, event: Event | Answer) -> None:
        """Redact and queue an event or RPC reply. It is sent immediately if the controller is connected."""
        if isinstance(event, WorkerSuspected) and self.lost_since_s is not None:
            return  # it could be stale on arrival, and a lasting suspicion is reported again
        self._idle.clear()
        self._outbox.put(self._redactor.clean_event(event))

    @property
    def unsent_exits(self) -> set[int]:
        """The workers whose exit has not been sent to the controller yet."""
        return self._outbox.exits()

    def leave(self, reason: str) -> None:
        """Close the connection permanently with this reason. Nothing is sent afterwards."""
        if self._leaving is None:
            self._leaving = asyncio.create_task(self._close_with_reason(reason))

    async def _close_with_reason(self, reason: str) -> None:
        if self._socket is not None:
            await self._socket.close(CLOSE_LEAVING, reason.encode("ascii", "replace")[:120].decode())

    async def flush(self, timeout_s: float) -> bool:
        """Wait until all queued events are sent. Return False on timeout."""
        if self._leaving is not None:
            await asyncio.wait({self._leaving}, timeout=timeout_s)
            return True
        if not len(self._outbox):
            return True
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._idle.wait(), timeout_s)
        return not len(self._outbox)

    async def fail_after_outage(self, idle_limit_s: float, completed_steps: Callable[[], int]) -> None:
        """Raise ProtectionError after `idle_limit_s` seconds with neither a controller nor a completed step.

        Ranks need a controller only to recover. If `outage_limit_s` is set, it applies instead, whatever they do.
        """
        steps = None
        stepped_s = 0.0
        while True:
            await asyncio.sleep(WATCH_INTERVAL_S)
            if self.lost_since_s is None:
                continue
            if (newest := completed_steps()) != steps:
                steps = newest
                stepped_s = clock.running_s()
            if self.outage_limit_s is not None:
                if self.outage_s() > self.outage_limit_s:
                    raise ProtectionError(f"the controller was unreachable for {self.outage_limit_s:g} s")
            elif min(self.outage_s(), clock.running_s() - stepped_s) > idle_limit_s:
                raise ProtectionError(
                    f"the controller was unreachable for {idle_limit_s:g} s, and no step completed on this node"
                )

    def outage_s(self) -> float:
        """Return how long the controller has been unreachable, or 0 while connected."""
        return 0.0 if self.lost_since_s is None else clock.running_s() - self.lost_since_s

    def move(self, url: str) -> None:
        """Drop the current connection and connect to the controller at `url` from now on."""
        if url == self._url:
            return
        self._url, self._named, self._backoff_s = url, False, FIRST_BACKOFF_S
        self._notify(f"the controller failed over to another node and is now at {url}", "warning")
        if self._connection_task is not None:
            self._connection_task.cancel()

    async def run(self) -> None:
        """Connect and reconnect until `leave`. Raises ProtectionError if the agent is rejected permanently."""
        while self._leaving is None:
            self._connection_task = asyncio.create_task(self._run_connection())
            try:
                await self._connection_task
            except asyncio.CancelledError:
                current = asyncio.current_task()
                if current is None or current.cancelling():
                    raise
                log.debug("the controller's address changed")
            except (OSError, TimeoutError, InvalidHandshake) as error:
                self._report_error(error)
            except WireError as error:
                log.error("invalid message from the controller: %s", error)
            except ConnectionClosed as error:
                log.debug("the connection to the controller closed: %s", error)
            self._socket = None
            if self._leaving is not None:
                return
            if self.lost_since_s is None:
                # A partition is detected only after a timeout, so date it from the last pong.
                now_s = clock.running_s()
                was_partitioned = now_s - self._last_pong_s > PING_TIMEOUT_S
                self.lost_since_s = self._last_pong_s if was_partitioned else now_s
                self._notify(
                    "the controller is unreachable: this node's workers keep running and events are queued",
                    "warning",
                )
            # Add jitter so that the agents do not all reconnect at the same moment.
            await asyncio.sleep(self._backoff_s * random.uniform(0.8, 1.2))
            self._backoff_s = min(2 * self._backoff_s, MAX_BACKOFF_S)

    async def _run_connection(self) -> None:
        async with connect_directly(
            self._url,
            compression=None,
            max_size=MAX_FRAME_BYTES,
            open_timeout=CONNECT_TIMEOUT_S,
            happy_eyeballs_delay=NEXT_ADDRESS_S,
            ping_interval=None,  # see _ping_loop
            close_timeout=1,
            ssl=self._tls.client(by_name=self._named) if self._tls is not None else None,
        ) as socket:
            welcome = await self._handshake(socket)
            self._update_intervals(welcome)
            self._on_welcome(welcome)
            if self._last_error or self._connected_before:
                self._notify("reconnected to the controller", "info")
            self._last_error, self._connected_before = "", True
            self._socket, self.lost_since_s, self._last_pong_s = socket, None, clock.running_s()
            self._backoff_s = FIRST_BACKOFF_S
            senders = [
                asyncio.create_task(self._send_all(socket)),
                asyncio.create_task(self._heartbeat_loop(socket)),
                asyncio.create_task(self._ping_loop(socket)),
            ]
            try:
                async for data in socket:
                    message = _decoded(data)
                    if isinstance(message, AgentWelcome):  # the cluster has grown, so the intervals change
                        self._update_intervals(message)
                    await self._on_action(message)
            except asyncio.CancelledError:
                await socket.close()  # close normally instead of with error code 1011
                raise
            finally:
                for sender in senders:
                    sender.cancel()
                    with contextlib.suppress(asyncio.CancelledError, ConnectionClosed):
                        await sender

    def _update_intervals(self, welcome: AgentWelcome) -> None:
        self._heartbeat_s, self._ping_s = welcome.heartbeat_s, ping_s(welcome.progress_s)

    def _report_error(self, error: Exception) -> None:
        """Report TLS errors such as an expired certificate once each. Log other errors at debug level."""
        log.debug("no connection to the controller: %s", error)
        problem = failure_reason(error, "the controller") if isinstance(error, OSError) else None
        if problem is not None:
            self._log_once(problem)

    def _log_once(self, problem: str) -> None:
        if problem != self._last_error:
            self._notify(problem, "error")
            self._last_error = problem

    async def _handshake(self, socket: ClientConnection) -> AgentWelcome:
        proof = prove(self._token, challenge_of(socket), AGENT)
        hello = replace(self._hello(), proof=proof, challenge=new_challenge())
        try:
            self._node = hello.node
            await socket.send(encode(hello))
            welcome = _decoded(await asyncio.wait_for(socket.recv(), CONNECT_TIMEOUT_S))
        except ConnectionClosed as error:
            if error.rcvd is not None and error.rcvd.code in _REJECTION_CODES:
                reason = error.rcvd.reason or f"code {error.rcvd.code}"
                if error.rcvd.code == CLOSE_PROTOCOL_MISMATCH and not self._connected_before:
                    raise ProtocolMismatchError(f"the controller rejected this agent: {reason}") from None
                if error.rcvd.code in _UNRELATED_SERVER_CODES and self._has_job():
                    self._log_once(f"the server at {self._url} is not this job's controller: {reason}")
                    raise
                raise ProtectionError(f"the controller rejected this agent: {reason}") from None
            raise
        if not isinstance(welcome, AgentWelcome):
            raise WireError(f"the controller replied to AgentHello with {type(welcome).__name__}")
        # Whoever takes the port of a dead controller could otherwise make this node run any command.
        if not same_token(welcome.proof, prove(self._token, hello.challenge, CONTROLLER)):
            problem = f"the server at {self._url} is not this job's controller: it does not have the token"
            self._log_once(problem)
            raise InvalidHandshake(problem)
        return welcome

    async def _heartbeat_loop(self, socket: ClientConnection) -> None:
        """Send heartbeats, bypassing the outbox. Any other sent message also counts as a heartbeat.

        Heartbeats pause while sent bytes are unacknowledged. Otherwise a node that can send but not receive
        would look healthy.
        """
        while True:
            while unacknowledged(_descriptor(socket.transport)):
                await asyncio.sleep(ACK_POLL_INTERVAL_S)
            await socket.send(b"")  # a heartbeat is an empty message
            self._last_sent_s = clock.running_s()
            while (left_s := self._last_sent_s + self._heartbeat_s - clock.running_s()) > 0:
                await asyncio.sleep(left_s)

    async def _ping_loop(self, socket: ClientConnection) -> None:
        """Ping the controller, which may otherwise send nothing for hours, and abort the connection on
        timeout.

        The library's own keepalive does not expose the time of the last pong.
        """
        while True:
            try:
                async with asyncio.timeout(PING_TIMEOUT_S):
                    await (await socket.ping())
            except TimeoutError:
                socket.transport.abort()
                return
            self._last_pong_s = clock.running_s()
            await asyncio.sleep(self._ping_s)

    async def _send_all(self, socket: ClientConnection) -> None:
        while True:
            tickets, event = await self._outbox.next(self._node)
            try:
                await socket.send(encode(to_relative_time(event, clock.running_s())))
                self._last_sent_s = clock.running_s()
            except WireError as error:  # an event that cannot be encoded must not block the others
                log.error("dropped an event that cannot be encoded: %s", error)
            self._outbox.done(*tickets)
            if not len(self._outbox):
                self._idle.set()


def connect_directly(url: str, **options: Any) -> connect:
    """Open a WebSocket without the environment's proxy, which websockets uses since version 15."""
    if "proxy" in inspect.signature(connect).parameters:
        options["proxy"] = None
    return connect(url, **options)


def challenge_of(socket: ClientConnection) -> str:
    """Return the server's challenge. A server of an earlier release has none, and rejects the hello."""
    assert socket.response is not None
    return "".join(socket.response.headers.get_all(CHALLENGE_HEADER))


def _descriptor(transport: asyncio.BaseTransport) -> int:
    """Return a transport's file descriptor, or -1 if it is closed. A closed TLS transport has no socket."""
    sock = transport.get_extra_info("socket")
    return -1 if sock is None else int(sock.fileno())


def unacknowledged(descriptor: int) -> int:
    """Return the number of unacknowledged bytes on a TCP socket, or 0 if it is closed."""
    if descriptor < 0:
        return 0
    return int.from_bytes(fcntl.ioctl(descriptor, termios.TIOCOUTQ, bytes(4)), sys.byteorder)


def ping_s(progress_s: float) -> float:
    """Return the ping interval that goes with a progress report interval."""
    return max(PING_INTERVAL_S, min(2 * progress_s, PING_TIMEOUT_S))


def _decoded(data: str | bytes) -> Any:
    return decode(data.encode() if isinstance(data, str) else data)
