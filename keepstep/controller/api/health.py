"""Route for `keepstep health`: each node's latest readings and the policy's decisions."""

from __future__ import annotations

from typing import TYPE_CHECKING

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from keepstep.controller.api.bodies import JsonResponse

if TYPE_CHECKING:
    from keepstep.controller.controller import Controller


def routes(controller: Controller) -> list[BaseRoute]:
    """Return `GET /api/health`. Signals are posted to `/api/signals`."""

    async def readings(request: Request) -> Response:
        return JsonResponse({"job": controller.spec.job, **controller.health.report()})

    return [Route("/api/health", readings)]
