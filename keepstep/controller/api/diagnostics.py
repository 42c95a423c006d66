"""Read-only routes that fetch diagnostics, logs and step reports from the nodes, and their clocks' history."""

from __future__ import annotations

import asyncio
import json
from typing import TYPE_CHECKING, Any

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from keepstep.controller.agents.rpc import UnknownNodeError
from keepstep.ledger.clocks import read_stored_history

if TYPE_CHECKING:
    from keepstep.controller.controller import Controller

ANSWER_TIMEOUT_S = 20.0
MAX_ABOUT_BYTES = 48 << 10


def routes(controller: Controller) -> list[BaseRoute]:
    """Return `/api/incidents/N/evidence/NODE`, `/api/nodes/NODE/{logs,reports}` and `/api/clock-history`."""

    async def archive(request: Request) -> Response:
        number, node = request.path_params["number"], request.path_params["node"]
        if controller.incidents.get(number) is None:
            raise HTTPException(404, f"there is no incident {number}")
        return await _fetch(controller, node, "evidence-files", {"incident": number}, "application/gzip")

    async def logs(request: Request) -> Response:
        about = _parse_query(request.query_params.get("about", "{}"))
        return await _fetch(controller, request.path_params["node"], "logs", about, "application/json")

    async def reports(request: Request) -> Response:
        about = _parse_query(request.query_params.get("about", "{}"))
        return await _fetch(controller, request.path_params["node"], "reports", about, "application/json")

    async def clock_history(request: Request) -> Response:
        try:
            data = await asyncio.to_thread(read_stored_history, controller.run_dir)
        except OSError as error:
            raise HTTPException(503, f"cannot read the clock history: {error.strerror}") from None
        return Response(data, media_type="application/json")

    return [
        Route("/api/clock-history", clock_history),
        Route("/api/incidents/{number:int}/evidence/{node}", archive),
        Route("/api/nodes/{node}/logs", logs),
        Route("/api/nodes/{node}/reports", reports),
    ]


async def _fetch(
    controller: Controller, node: str, what: str, about: dict[str, Any], media_type: str
) -> Response:
    try:
        controller.require_node(node)
    except UnknownNodeError as error:
        raise HTTPException(404, str(error)) from None
    answer = await controller.ask(node, what, about, ANSWER_TIMEOUT_S)
    if not answer.ok:
        raise HTTPException(503, answer.detail)
    return Response(answer.data, media_type=media_type)


def _parse_query(text: str) -> dict[str, Any]:
    if len(text) > MAX_ABOUT_BYTES:
        raise HTTPException(413, "the query is too large")
    try:
        value = json.loads(text)
    except (ValueError, RecursionError):
        raise HTTPException(400, "`about` is not JSON") from None
    if not isinstance(value, dict):
        raise HTTPException(400, "`about` must be an object")
    value.setdefault("cursors", {})
    return value
