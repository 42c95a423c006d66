"""Admission checks for agents and validation of their reports.

An agent must be reachable at its advertised address, and each node name belongs to one agent at a time. An
invalid report, or one about another node's worker, closes the connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import time
from collections.abc import Callable, Mapping
from typing import Any

from starlette.websockets import WebSocket

from keepstep.controller.agents.connection import (
    CLOSED_PROTOCOL,
    CLOSED_TAKEN,
    CLOSED_UNREACHABLE,
    AgentLink,
    refuse,
)
from keepstep.core.actions import Announce, AnnounceTo
from keepstep.core.job.validation import doubt
from keepstep.errors import WireError
from keepstep.wire.address import parse_address
from keepstep.wire.messages import AgentHello

REACH_TIMEOUT_S = 2.5  # the agent waits 5 s for its welcome
ALIVE_S = 2.0  # several heartbeats
MAX_SLOTS = 8192
MAX_LABELS = 64
_PLAIN = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9._-]{0,63}")


class Objection(Exception):  # noqa: N818
    """An agent was rejected. `code` and `short` are sent to the agent; the message is logged on the
    controller.
    """

    def __init__(self, code: int, short: str, text: str = "") -> None:
        super().__init__(text or short)
        self.code, self.short = code, short


def check_hello(hello: AgentHello) -> None:
    """Validate a hello's fields, which end up in file names and indices. Raises `Objection`."""
    if not _PLAIN.fullmatch(hello.node):
        raise Objection(CLOSED_PROTOCOL, "a node name must be 1 to 64 letters, digits, '-', '_' or '.'")
    if not 0 < hello.slots <= MAX_SLOTS:
        raise Objection(CLOSED_PROTOCOL, f"a node must have 1 to {MAX_SLOTS} slots, got {hello.slots}")
    sizes = [len(text) for pair in hello.labels.items() for text in pair]
    if len(hello.labels) > MAX_LABELS or max(sizes, default=0) > 256:
        raise Objection(
            CLOSED_PROTOCOL, f"a node may have at most {MAX_LABELS} labels of up to 256 characters"
        )
    if any(number < 0 for number in (*hello.workers, *hello.finished, *hello.exited)):
        raise Objection(CLOSED_PROTOCOL, "worker numbers must not be negative")
    if hello.peer:
        try:
            parse_address(hello.peer)
        except ValueError:
            raise Objection(CLOSED_PROTOCOL, "the advertised address is not HOST:PORT") from None


def check_name(hello: AgentHello, link: AgentLink | None) -> None:
    """Raise `Objection` if another live agent uses this node name. Dead connections are ignored."""
    if link is None or not link.connected or link.pid in (None, hello.pid):
        return
    if time.monotonic() - link.heard_s < ALIVE_S:
        short = f"another agent is connected as {hello.node}: choose a different name with --node"
        raise Objection(CLOSED_TAKEN, short, f"rejected a second agent with the node name {hello.node}")


async def check_reachable(hello: AgentHello, seen_from: str) -> None:
    """Raise `Objection` if the agent's advertised address is unreachable, for example behind NAT."""
    if not hello.peer:
        return
    host, port = parse_address(hello.peer)
    try:
        _, writer = await asyncio.wait_for(asyncio.open_connection(host, port), REACH_TIMEOUT_S)
    except (OSError, TimeoutError) as error:
        why = getattr(error, "strerror", None) or f"no response in {REACH_TIMEOUT_S:g} s"
        short = (
            f"the controller cannot connect to {hello.peer} (the agent connects from {seen_from}): see "
            "--advertise"
        )
        raise Objection(
            CLOSED_UNREACHABLE,
            short,
            f"rejected {hello.node}: its advertised address {hello.peer} is unreachable from the "
            f"controller ({why}); it connects from {seen_from}: start it with --advertise ADDRESS",
        ) from None
    writer.close()
    with contextlib.suppress(OSError):
        await writer.wait_closed()


class Admission:
    """Validates one job's agents and their reports. `places` maps each worker to its node and slot."""

    def __init__(
        self, world_size: int, places: Mapping[int, tuple[str, int]], say: Callable[[str, str], None]
    ) -> None:
        self._say = say
        self._newest: int | None = None
        self._world_size = world_size
        self._places = places

    def told(self, action: Announce | AnnounceTo) -> None:
        """Record an announced generation, so that reports about it are accepted."""
        announce = action.announce if isinstance(action, AnnounceTo) else action
        self._newest = max(announce.generation.number, self._newest or 0)

    async def admits(self, hello: AgentHello, link: AgentLink | None, socket: WebSocket) -> bool:
        """Return whether the agent may join. If not, close its connection with the reason."""
        try:
            await self._examine(hello, link, socket)
        except Objection as objection:
            self._say(str(objection), "warning")
            await refuse(socket, objection.code, objection.short)
            return False
        return True

    async def _examine(self, hello: AgentHello, link: AgentLink | None, socket: WebSocket) -> None:
        check_hello(hello)
        for worker in (*hello.workers, *hello.finished, *hello.exited):
            node = self._places.get(worker, (hello.node, -1))[0]
            if node != hello.node:
                raise Objection(CLOSED_PROTOCOL, f"worker {worker} runs on {node}, not on {hello.node}")
        check_name(hello, link)
        # An agent with workers has joined before. If it is unreachable now, failure detection handles that.
        if not hello.workers and (link is None or not link.connected):
            await check_reachable(
                hello, socket.client.host if socket.client is not None else "an unknown address"
            )

    def check(self, node: str, event: Any) -> None:
        """Log and raise `WireError` if the report is invalid or this agent is not allowed to send it."""
        try:
            self._check(node, event)
        except WireError as error:
            self._say(f"rejected a report: {error}", "error")
            raise

    def _check(self, node: str, event: Any) -> None:
        worker = getattr(event, "worker", None)
        several = getattr(event, "steps", None) or getattr(event, "connected_s", None) or ()
        for one in several if worker is None else (worker, *several):
            place = self._places.get(one)
            if place is not None and place[0] != node:
                raise WireError(f"{node} reported on worker {one}, which runs on {place[0]}")
        speaker = getattr(event, "by", None) or getattr(event, "node", node)
        if speaker != node:
            raise WireError(f"{node} reported on behalf of {speaker}")
        reason = doubt(event, world_size=self._world_size, newest=self._newest)
        if reason is not None:
            who = node if worker is None else f"worker {worker}"
            raise WireError(f"{type(event).__name__} from {who}: {reason}")
