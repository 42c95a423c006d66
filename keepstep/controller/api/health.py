"""Route for `keepstep health`: each node's latest readings and the policy's decisions."""

from __future__ import annotations

from typing import TYPE_CHECKING

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from keepstep.controller.api.asgi import stream_of
from keepstep.controller.api.bodies import to_json

if TYPE_CHECKING:
    from keepstep.controller.controller import Controller


def routes(controller: Controller) -> list[BaseRoute]:
    """Return `GET /api/health`. Signals are posted to `/api/signals`."""

    async def readings(request: Request) -> Response:
        # At 2,048 ranks the report has 5 MB and takes half a second, so each node gets a turn of its own.
        report = controller.health.report(with_readings=False)
        nodes = []
        for node, entry in report.pop("nodes").items():
            await stream_of(request.scope).take_turn()
            entry["readings"] = controller.health.readings(node)
            nodes.append(b"%s:%s" % (to_json(node), to_json(entry)))
        members = to_json({"job": controller.spec.job, **report}).removesuffix(b"}")
        return Response(b'%s,"nodes":{%s}}' % (members, b",".join(nodes)), media_type="application/json")

    return [Route("/api/health", readings)]
