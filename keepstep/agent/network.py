"""Pass the fleet monitor's plans to this node's prober, and its reports back. Both are opaque here."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from typing import Any, Protocol

from keepstep.agent.rpc import RpcHandlers

EXCHANGE = "net.exchange"


class ProberApi(Protocol):
    """The part of `keepstep.monitor.network.probing.process.ProberProcess` that the agent uses."""

    async def exchange(self, plan: bytes) -> bytes: ...

    async def close(self) -> None: ...


def exchange_request(plan: bytes) -> dict[str, Any]:
    """Return the arguments of the RPC that carries `plan`."""
    return {"plan": base64.b64encode(plan).decode()}


def serve_prober(prober: ProberApi, handlers: RpcHandlers) -> None:
    """Answer the controller's plans. The prober starts with the first one, so it costs nothing otherwise."""

    async def exchange(about: Mapping[str, Any]) -> bytes:
        return await prober.exchange(base64.b64decode(about["plan"], validate=True))

    handlers.add(EXCHANGE, exchange)
