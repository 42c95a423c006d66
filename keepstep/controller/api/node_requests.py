"""Route through which a scheduler's side reports the nodes that it has requested, for the status."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from keepstep.controller.api.bodies import JsonResponse, read_json_object

if TYPE_CHECKING:
    from keepstep.controller.controller import Controller

FIELDS = {"id", "state", "detail"}


def routes(controller: Controller) -> list[BaseRoute]:
    """Return `POST /api/node-requests`, which replaces the status's `node_requests`."""

    async def report(request: Request) -> Response:
        rows = (await read_json_object(request)).get("node_requests")
        if not isinstance(rows, list) or not all(map(_is_valid, rows)):
            raise HTTPException(
                400, "node_requests must be a list of objects with the texts id, state and detail"
            )
        controller.node_requests = rows
        return JsonResponse({"accepted": True}, status_code=202)

    return [Route("/api/node-requests", report, methods=["POST"])]


def _is_valid(row: Any) -> bool:
    return isinstance(row, dict) and row.keys() == FIELDS and all(isinstance(row[name], str) for name in row)
