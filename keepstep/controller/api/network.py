"""Routes for `keepstep doctor --join`: the controller's clock, and the nodes' clocks and network."""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from keepstep.controller.api.bodies import JsonResponse
from keepstep.controller.diagnostics.bandwidth import measure_clocks, measure_network

if TYPE_CHECKING:
    from keepstep.controller.controller import Controller

TIMEOUT_S = 15.0


def routes(controller: Controller) -> list[BaseRoute]:
    """Return `GET /api/clock` and `POST /api/network`. The latter loads the network for seconds; one runs at
    a time.
    """
    measuring = asyncio.Lock()

    async def clock(request: Request) -> Response:
        return JsonResponse({"ns": time.time_ns()})

    async def network(request: Request) -> Response:
        if measuring.locked():
            raise HTTPException(409, "a network measurement is already running: retry in a few seconds")
        async with measuring:
            try:
                async with asyncio.timeout(TIMEOUT_S):
                    clocks = await measure_clocks(controller)
                    links = await measure_network(controller)
            except TimeoutError:
                raise HTTPException(503, f"the nodes did not answer within {TIMEOUT_S:g} s") from None
        return JsonResponse({"nodes": sorted(controller.nodes), "clocks": clocks, "links": links})

    return [Route("/api/clock", clock), Route("/api/network", network, methods=["POST"])]
