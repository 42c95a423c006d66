"""The controller's side of an agent connection: authentication, send queue and receive loop.

An `AgentLink` outlives its connection and queues a bounded number of messages while the agent is
disconnected. This module does not interpret the messages.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from typing import Any

from starlette.websockets import WebSocket, WebSocketDisconnect

from keepstep import clock
from keepstep.core.actions import Announce
from keepstep.core.events import AgentJoined, LeaveAnnounced
from keepstep.core.message import AgentEvent
from keepstep.errors import WireError
from keepstep.wire.codec import decode, encode
from keepstep.wire.messages import PROTOCOL_VERSION, AgentHello, AgentWelcome, Answer
from keepstep.wire.times import to_local_time
from keepstep.wire.transport.auth import AGENT, CHALLENGE_HEADER, new_challenge, proven_access

log = logging.getLogger("keepstep.controller")


HELLO_TIMEOUT_S = 10.0
MAX_WAITING_MESSAGES = 1024
MAX_PENDING_REQUESTS = 64
LATE_S = 2.0  # a longer gap between messages counts as a late heartbeat
HEARTBEAT = b""  # an agent's heartbeat is an empty message
# Key in the ASGI scope's state: a callback that lifts the server's limits on unauthenticated clients.
ON_AUTHENTICATED = "keepstep.on_authenticated"

CLOSED_WRONG_TOKEN = 4401
CLOSED_PROTOCOL = 4400
CLOSED_READ_ONLY = 4403
CLOSED_UNREACHABLE = 4404
CLOSED_TAKEN = 4410
CLOSED_REPLACED = 4409
CLOSED_LEAVING = 4001  # sent by an agent that exits and will not reconnect
CLOSE_JOB_ENDED = (CLOSED_REPLACED, "the job has ended")
# 1013 is "Try Again Later". An agent treats codes from 4000 up as a permanent rejection and stops its
# workers.
CLOSE_TRY_LATER = (1013, "this controller has failed: another controller will resume the job")

# Starlette raises RuntimeError for a send after the close.
_CONNECTION_ENDED = (WireError, WebSocketDisconnect, RuntimeError, OSError)


class AgentLink:
    """The send queue and liveness state of one node's agent. Only the latest connection is used."""

    def __init__(self, node: str) -> None:
        self.node = node
        self.instance: str | None = None
        self.overflowed = False
        self._queue: asyncio.Queue[object] = asyncio.Queue(MAX_WAITING_MESSAGES)
        self.connection = 0  # incremented for each new connection
        self.last_announce: Announce | None = None  # last announcement sent on this connection
        self.muted = False  # drop messages until the state machine has processed the latest connection
        self._unsent: object | None = None
        self._tasks: tuple[asyncio.Task[None], ...] = ()
        self._pending: dict[int, Callable[[str, Answer], None]] = {}
        self.heartbeat_s = self.progress_s = 0.0  # intervals that the agent was told to use
        self.late = 0  # number of late heartbeats
        self._sends_heartbeats = False
        self._last_seen_s = clock.running_s()
        self._delivering = False

    @property
    def connected(self) -> bool:
        return bool(self._tasks)

    @property
    def last_seen_s(self) -> float:
        """The time of the agent's last message, or now while the controller is not reading from it."""
        return clock.running_s() if self._delivering else self._last_seen_s

    async def deliver(self, message: AgentEvent, deliver: Deliver) -> None:
        """Deliver an event. This may block, and the agent's heartbeats are not read in the meantime."""
        self._delivering = True
        try:
            await deliver(self, message)
        finally:
            self._delivering = False
            self._last_seen_s = clock.running_s()

    def send(self, message: object) -> None:
        """Queue a message or its encoded bytes. If the queue is full, set `overflowed`: the agent has stopped
        reading.
        """
        try:
            self._queue.put_nowait(message)
        except asyncio.QueueFull:
            self.overflowed = True

    def reset_for_new_connection(self) -> None:
        """Discard messages queued for an earlier connection, which may have belonged to a different agent
        process.
        """
        self._unsent, self.overflowed, self.muted, self.last_announce = None, False, True, None
        self.connection += 1
        while not self._queue.empty():
            self._queue.get_nowait()
            self._queue.task_done()

    def ask(self, request: int, payload: bytes, callback: Callable[[str, Answer], None]) -> str | None:
        """Send an encoded `Ask`. Return an error message, or None on success.

        `callback(node, answer)` is called once, unless `forget` is called first.
        """
        if not self.connected or len(self._pending) >= MAX_PENDING_REQUESTS:
            problem = "has too many pending requests" if self.connected else "is not connected"
            return f"the agent of {self.node} {problem}"
        self._pending[request] = callback
        self.send(payload)
        return None

    def forget(self, request: int) -> None:
        """Stop waiting for the answer to a request."""
        self._pending.pop(request, None)

    def on_message(self, message: object) -> bool:
        """Record a received message and dispatch it if it is an `Answer`. Return whether it was one."""
        self._mark_alive()
        if isinstance(message, Answer) and (callback := self._pending.pop(message.request, None)) is not None:
            callback(self.node, message)
        return isinstance(message, Answer)

    def on_heartbeat(self) -> None:
        """Record a heartbeat."""
        self._mark_alive()
        self._sends_heartbeats = True

    def _mark_alive(self) -> None:
        now_s = clock.running_s()
        self.late += self._sends_heartbeats and now_s - self._last_seen_s > LATE_S
        self._last_seen_s = now_s

    async def drained(self) -> None:
        """Wait until all queued messages are sent. Call this with a timeout."""
        await self._queue.join()

    def attach(self, socket: WebSocket, deliver: Deliver) -> tuple[asyncio.Task[None], ...]:
        """Use this connection from now on, and cancel the previous one."""
        for task in self._tasks:
            task.cancel()
        sender = asyncio.create_task(self._send_loop(socket), name=f"to-agent-{self.node}")
        read = asyncio.create_task(_receive_loop(socket, self, deliver), name=f"from-agent-{self.node}")
        self._tasks = (sender, read)
        self._last_seen_s = clock.running_s()
        return self._tasks

    def drop(self) -> None:
        """Close the connection. The agent reconnects and reports its workers again."""
        for task in self._tasks:
            task.get_loop().call_soon(task.cancel)  # deferred, so that queued messages are sent first

    def detach(self, tasks: tuple[asyncio.Task[None], ...]) -> None:
        """Mark a connection as closed, unless a newer one has replaced it."""
        if self._tasks is tasks:
            self._tasks = ()

    async def _send_loop(self, socket: WebSocket) -> None:
        """Send queued messages in order until cancelled. A message counts as sent once the socket accepts it."""
        while True:
            if self._unsent is None:
                self._unsent = await self._queue.get()
            unsent = self._unsent
            await socket.send_bytes(unsent if isinstance(unsent, bytes) else encode(unsent))
            self._unsent = None
            self._queue.task_done()


Deliver = Callable[[AgentLink, Any], Awaitable[None]]


async def accept_with_challenge(socket: WebSocket) -> str:
    """Accept a connection, and return the challenge that its first message must answer."""
    challenge = new_challenge()
    await socket.accept(headers=[(CHALLENGE_HEADER.encode(), challenge.encode())])
    return challenge


async def authenticate(socket: WebSocket, token: str) -> AgentHello | None:
    """Accept a connection and authenticate its hello. On failure, close it with the reason and return None."""
    challenge = await accept_with_challenge(socket)
    try:
        hello = decode(await asyncio.wait_for(_receive(socket), HELLO_TIMEOUT_S))
        if not isinstance(hello, AgentHello):
            raise WireError(f"expected AgentHello, got {type(hello).__name__}")
    except (TimeoutError, WireError) as error:
        await close_with_reason(socket, CLOSED_PROTOCOL, str(error) or "timed out waiting for AgentHello")
        return None
    except WebSocketDisconnect:
        return None
    access = proven_access(hello.proof, token, challenge, AGENT)
    if access == "read":
        await close_with_reason(
            socket, CLOSED_READ_ONLY, "this token is read-only: an agent needs the job's full token"
        )
        return None
    if access is None:
        await close_with_reason(socket, CLOSED_WRONG_TOKEN, "the token does not match this job's")
        return None
    if hello.version != PROTOCOL_VERSION:
        reason = (
            f"the agent uses protocol {hello.version}, the controller {PROTOCOL_VERSION}: install the same "
            "Keepstep version"
        )
        await close_with_reason(socket, CLOSED_PROTOCOL, reason)
        return None
    return hello


def joined_event(hello: AgentHello) -> AgentJoined:
    """Build the state machine event for an admitted agent."""
    return AgentJoined(
        node=hello.node,
        slots=hello.slots,
        workers=hello.workers,
        exited=hello.exited,
        finished=hello.finished,
        labels=hello.labels,
        peer=hello.peer,
        fills=hello.fills,
        pids=hello.pids,
        mirrors=hello.mirrors,
    )


async def serve_connection(
    socket: WebSocket, link: AgentLink, welcome: AgentWelcome, deliver: Deliver
) -> str | None:
    """Serve an admitted agent until it disconnects. `deliver` may block, which applies backpressure.

    Returns the agent's reason if it left permanently, or None if it may reconnect.
    """
    socket.scope["state"][ON_AUTHENTICATED]()
    await socket.send_bytes(encode(welcome))
    tasks = link.attach(socket, deliver)
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        link.detach(tasks)
        for task in tasks:
            task.cancel()
        outcomes: list[Any] = await asyncio.gather(*tasks, return_exceptions=True)
    reason = next((str(outcome) for outcome in outcomes if isinstance(outcome, WireError)), None)
    if reason is not None:
        log.warning("agent of %s: %s", link.node, reason)
        await close_with_reason(socket, CLOSED_PROTOCOL, reason)
    else:
        await close_with_reason(socket, CLOSED_REPLACED, "closed")
    for outcome in outcomes:
        if isinstance(outcome, Exception) and not isinstance(outcome, _CONNECTION_ENDED):
            raise outcome
    goodbyes = [
        item for item in outcomes if isinstance(item, WebSocketDisconnect) and item.code == CLOSED_LEAVING
    ]
    return (goodbyes[0].reason or "requested") if goodbyes else None


async def _receive_loop(socket: WebSocket, link: AgentLink, deliver: Deliver) -> None:
    while True:
        data = await _receive(socket)
        if data == HEARTBEAT:
            link.on_heartbeat()
            continue
        message = to_local_time(decode(data), clock.running_s())
        if link.on_message(message):
            continue
        if not isinstance(message, AgentEvent):
            raise WireError(f"an agent may not send {type(message).__name__}")
        if isinstance(message, LeaveAnnounced) and message.node != link.node:
            raise WireError(f"the agent of {link.node} reported on behalf of {message.node[:64]!r}")
        await link.deliver(message, deliver)


async def _receive(socket: WebSocket) -> bytes:
    raw = await socket.receive()
    if raw["type"] == "websocket.disconnect":
        raise WebSocketDisconnect(raw.get("code", 1005), raw.get("reason"))
    data = raw.get("bytes")
    return data if isinstance(data, bytes) else str(raw.get("text") or "").encode("utf-8", "replace")


async def close_with_reason(socket: WebSocket, code: int, reason: str) -> None:
    """Close the connection with a reason, ignoring a peer that has already disconnected."""
    with contextlib.suppress(RuntimeError, WebSocketDisconnect, OSError):
        await socket.close(code, reason.encode("ascii", "replace")[:120].decode())
