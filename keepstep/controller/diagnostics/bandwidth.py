"""On-demand measurement of bandwidth, latency and clock offsets between nodes, through their agents.

The callers evaluate the results.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import time
from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from keepstep.core.actions import MeasureLink
from keepstep.core.events import LinkMeasured
from keepstep.wire.messages import Answer

BYTES = 64 << 20
SECONDS = 1.5
ANSWER_TIMEOUT_S = 10.0
CLOCK_TIMEOUT_S = 2.0
CLOCK_TRIES = 5
SECRET_BYTES = 32


class NodeClient(Protocol):
    """The part of the controller that this module uses."""

    @property
    def nodes(self) -> tuple[str, ...]: ...

    async def ask(self, node: str, what: str, about: Mapping[str, Any], timeout_s: float) -> Answer: ...


async def run_link_measurement(controller: NodeClient, action: MeasureLink) -> LinkMeasured:
    """Execute a `MeasureLink` action and return the result as an event. Never raises."""
    link = await measure_link(controller, action.node, action.to)
    return LinkMeasured(
        node=action.node,
        to=action.to,
        bytes_per_s=int(link["bytes_per_s"] or 0),
        latency_s=link["latency_s"] or 0.0,
        detail=link["detail"],
    )


async def measure_link(
    controller: NodeClient, node: str, to: str, *, max_bytes: int = BYTES, seconds: float = SECONDS
) -> dict[str, Any]:
    """Measure `bytes_per_s` and round-trip `latency_s` from `node` to `to`. On failure, set `detail` instead
    of raising.
    """
    link: dict[str, Any] = {"from": node, "to": to, "bytes_per_s": None, "latency_s": None, "detail": ""}
    secret = secrets.token_hex(SECRET_BYTES)
    listener = await controller.ask(to, "link.listen", {"secret": secret}, ANSWER_TIMEOUT_S)
    if not listener.ok:
        return {**link, "detail": f"{to} cannot be measured: {listener.detail}"}
    about = {**json.loads(listener.data), "secret": secret, "bytes": max_bytes, "seconds": seconds}
    answer = await controller.ask(node, "link.send", about, ANSWER_TIMEOUT_S)
    if not answer.ok:
        return {
            **link,
            "detail": f"cannot send to {to} ({about['host']} port {about['port']}): {answer.detail}",
        }
    found = json.loads(answer.data)
    rate = found["bytes"] / found["seconds"] if found["seconds"] else 0.0
    return {**link, "bytes_per_s": rate, "latency_s": found["latency_s"]}


async def measure_network(controller: NodeClient) -> list[dict[str, Any]]:
    """Measure the links of a ring over all nodes, so that each node sends once and receives once."""
    nodes = sorted(controller.nodes)
    if len(nodes) < 2:
        return []
    pairs = [(node, nodes[(index + 1) % len(nodes)]) for index, node in enumerate(nodes)]
    found: list[dict[str, Any]] = []
    for round_ in _rounds(pairs):
        found += await asyncio.gather(*(measure_link(controller, *pair) for pair in round_))
    return found


def _rounds(pairs: Sequence[tuple[str, str]]) -> list[list[tuple[str, str]]]:
    """Split the pairs into rounds in which no node appears twice, so that measurements do not interfere."""
    rounds = [list(pairs[0::2]), list(pairs[1::2])]
    if len(pairs) % 2:  # the last one shares a node with the first
        rounds.append([rounds[0].pop()])
    return [round_ for round_ in rounds if round_]


async def measure_clocks(controller: NodeClient) -> list[dict[str, Any]]:
    """Measure how far each node's clock is ahead of the local one, to within `error_s`. Never raises."""
    return list(await asyncio.gather(*(_clock(controller, node) for node in sorted(controller.nodes))))


async def _clock(controller: NodeClient, node: str) -> dict[str, Any]:
    best: dict[str, Any] = {"node": node, "ahead_s": None, "error_s": None, "detail": ""}
    for _ in range(CLOCK_TRIES):
        before_ns = time.time_ns()
        answer = await controller.ask(node, "clock", {}, CLOCK_TIMEOUT_S)
        after_ns = time.time_ns()
        if not answer.ok:
            return {**best, "detail": answer.detail}
        error_s = (after_ns - before_ns) / 2e9
        if best["error_s"] is None or error_s < best["error_s"]:
            ahead_s = (json.loads(answer.data)["ns"] - (before_ns + after_ns) // 2) / 1e9
            best.update(ahead_s=ahead_s, error_s=error_s)
    return best
