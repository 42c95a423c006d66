"""Admission checks for agents and validation of their reports.

An agent must be reachable at its advertised address, and each node name belongs to one agent at a time. An
invalid report, or one about another node's worker, closes the connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Callable, Mapping
from typing import Any

from starlette.websockets import WebSocket

from keepstep import clock
from keepstep.controller.agents.connection import (
    CLOSED_PROTOCOL,
    CLOSED_TAKEN,
    CLOSED_UNREACHABLE,
    AgentLink,
    close_with_reason,
)
from keepstep.core.actions import Announce, AnnounceTo
from keepstep.core.events import MirrorChanged
from keepstep.core.job.validation import why_report_is_impossible
from keepstep.errors import WireError
from keepstep.wire.identity import process_instance
from keepstep.wire.messages import AgentHello
from keepstep.wire.transport.address import parse_address

REACH_TIMEOUT_S = 2.5  # the agent waits 5 s for its welcome
ALIVE_S = 2.0  # several heartbeats
MAX_SLOTS = 8192
MAX_LABELS = 64
_NODE_NAME = re.compile(r"[A-Za-z0-9_-][A-Za-z0-9._-]{0,63}")


class AdmissionError(Exception):
    """An agent was rejected. `code` and `short` are sent to the agent; the message is logged on the
    controller.
    """

    def __init__(self, code: int, short: str, text: str = "") -> None:
        super().__init__(text or short)
        self.code, self.short = code, short


def check_hello(hello: AgentHello) -> None:
    """Validate a hello's fields, which end up in file names and indices. Raises `AdmissionError`."""
    if not _NODE_NAME.fullmatch(hello.node):
        raise AdmissionError(CLOSED_PROTOCOL, "a node name must be 1 to 64 letters, digits, '-', '_' or '.'")
    if not 0 < hello.slots <= MAX_SLOTS:
        raise AdmissionError(CLOSED_PROTOCOL, f"a node must have 1 to {MAX_SLOTS} slots, got {hello.slots}")
    sizes = [len(text) for pair in hello.labels.items() for text in pair]
    if len(hello.labels) > MAX_LABELS or max(sizes, default=0) > 256:
        raise AdmissionError(
            CLOSED_PROTOCOL, f"a node may have at most {MAX_LABELS} labels of up to 256 characters"
        )
    if any(number < 0 for number in (*hello.workers, *hello.finished, *hello.exited)):
        raise AdmissionError(CLOSED_PROTOCOL, "worker numbers must not be negative")
    if hello.peer:
        try:
            parse_address(hello.peer)
        except ValueError:
            raise AdmissionError(CLOSED_PROTOCOL, "the advertised address is not HOST:PORT") from None


def check_name(hello: AgentHello, link: AgentLink | None) -> None:
    """Raise `AdmissionError` if another live agent uses this node name. Dead connections are ignored."""
    if link is None or not link.connected or link.instance in (None, hello.instance):
        return
    if clock.running_s() - link.last_seen_s < ALIVE_S:
        short = f"another agent is connected as {hello.node}: choose a different name with --node"
        raise AdmissionError(CLOSED_TAKEN, short, f"rejected a second agent with the node name {hello.node}")


async def check_reachable(hello: AgentHello, seen_from: str) -> None:
    """Raise `AdmissionError` if the agent's advertised address is unreachable, for example behind NAT."""
    if not hello.peer:
        return
    host, port = parse_address(hello.peer)
    try:
        _, writer = await asyncio.wait_for(asyncio.open_connection(host, port), REACH_TIMEOUT_S)
    except (OSError, TimeoutError) as error:
        cause = getattr(error, "strerror", None) or f"no response in {REACH_TIMEOUT_S:g} s"
        short = (
            f"the controller cannot connect to {hello.peer} (the agent connects from {seen_from}): see "
            "--advertise"
        )
        raise AdmissionError(
            CLOSED_UNREACHABLE,
            short,
            f"rejected {hello.node}: its advertised address {hello.peer} is unreachable from the "
            f"controller ({cause}); it connects from {seen_from}: start it with --advertise ADDRESS",
        ) from None
    writer.close()
    with contextlib.suppress(OSError):
        await writer.wait_closed()


class Admission:
    """Validates one job's agents and their reports. `places` maps each worker to its node and slot."""

    def __init__(
        self,
        job: str,
        world_size: int,
        places: Mapping[int, tuple[str, int]],
        log_line: Callable[[str, str], None],
    ) -> None:
        self._job = job
        self._log_line = log_line
        self._newest: int | None = None
        self._world_size = world_size
        self._places = places
        self._has_embedded_agent = self._is_outside_training_network = False

    def on_announced(self, action: Announce | AnnounceTo) -> None:
        """Record an announced generation, so that reports about it are accepted."""
        announce = action.announce if isinstance(action, AnnounceTo) else action
        self._newest = max(announce.generation.number, self._newest or 0)

    async def admit(self, hello: AgentHello, link: AgentLink | None, socket: WebSocket) -> bool:
        """Return whether the agent may join. If not, close its connection with the reason."""
        try:
            await self._validate(hello, link, socket)
        except AdmissionError as error:
            self._log_line(str(error), "warning")
            await close_with_reason(socket, error.code, error.short)
            return False
        return True

    async def _validate(self, hello: AgentHello, link: AgentLink | None, socket: WebSocket) -> None:
        check_hello(hello)
        if hello.job not in ("", self._job):  # an earlier job had this address and token
            raise AdmissionError(CLOSED_PROTOCOL, f"the agent of {hello.node} belongs to another job")
        for worker in (*hello.workers, *hello.finished, *hello.exited):
            node = self._places.get(worker, (hello.node, -1))[0]
            if node != hello.node:
                raise AdmissionError(CLOSED_PROTOCOL, f"worker {worker} runs on {node}, not on {hello.node}")
        check_name(hello, link)
        self._has_embedded_agent |= hello.instance == process_instance()
        # An agent with workers has joined before. If it is unreachable now, failure detection handles that.
        if not hello.workers and (link is None or not link.connected):
            await self._check_reachable(
                hello, socket.client.host if socket.client is not None else "an unknown address"
            )

    async def _check_reachable(self, hello: AgentHello, seen_from: str) -> None:
        """Like `check_reachable`, but a controller without ranks need not be on the nodes' second network."""
        if self._has_embedded_agent or not hello.control_address:
            await check_reachable(hello, seen_from)
        elif not self._is_outside_training_network:
            try:
                await check_reachable(hello, seen_from)
            except AdmissionError:
                if not self._is_outside_training_network:
                    self._log_line(
                        f"the controller cannot reach {hello.node} at {hello.peer}, which is on another network, "
                        "so it does not check the nodes' advertised addresses",
                        "info",
                    )
                self._is_outside_training_network = True

    def check(self, node: str, event: Any) -> None:
        """Log and raise `WireError` if the report is invalid or this agent is not allowed to send it."""
        try:
            self._check(node, event)
        except WireError as error:
            self._log_line(f"rejected a report: {error}", "error")
            raise

    def _check(self, node: str, event: Any) -> None:
        worker = getattr(event, "worker", None)
        workers = getattr(event, "steps", None) or getattr(event, "connected_s", None) or ()
        for item in workers if worker is None else (worker, *workers):
            place = self._places.get(item)
            if place is not None and place[0] != node:
                raise WireError(f"{node} reported on worker {item}, which runs on {place[0]}")
        reporter = getattr(event, "by", None) or getattr(event, "node", node)
        if reporter != node and not isinstance(event, MirrorChanged):  # which names the mirror's node
            raise WireError(f"{node} reported on behalf of {reporter}")
        reason = why_report_is_impossible(event, world_size=self._world_size, newest=self._newest)
        if reason is not None:
            sender = node if worker is None else f"worker {worker}"
            raise WireError(f"{type(event).__name__} from {sender}: {reason}")
