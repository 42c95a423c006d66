"""Routes for `keepstep migrate`, `drain`, `undrain` and `rehearse`."""

from __future__ import annotations

from typing import Any

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from keepstep.controller.api.bodies import read_json_object
from keepstep.controller.api.changes import ChangeQueue
from keepstep.core.events import DrainRequested, MigrationRequested, RehearsalRequested, UndrainRequested
from keepstep.escaping import has_controls

MAX_TEXT = 500


def routes(changes: ChangeQueue) -> list[BaseRoute]:
    """Return the routes. A rejected request gets 409 with the reason."""

    async def move(request: Request) -> Response:
        body = await _body(request, required=("rank",), texts=("to", "reason", "by"))
        return await changes.submit(request, MigrationRequested(**body))

    async def drain(request: Request) -> Response:
        return await changes.submit(
            request,
            DrainRequested(**await _body(request, required=("node",), texts=("node", "reason", "by"))),
        )

    async def undrain(request: Request) -> Response:
        return await changes.submit(
            request, UndrainRequested(**await _body(request, required=("node",), texts=("node",)))
        )

    async def rehearse(request: Request) -> Response:
        body = await _body(request, required=(), texts=("by",))
        return await changes.submit(request, RehearsalRequested(**body))

    return [
        Route("/api/moves", move, methods=["POST"]),
        Route("/api/drains", drain, methods=["POST"]),
        Route("/api/undrains", undrain, methods=["POST"]),
        Route("/api/rehearsals", rehearse, methods=["POST"]),
    ]


async def _body(request: Request, *, required: tuple[str, ...], texts: tuple[str, ...]) -> dict[str, Any]:
    """Read and validate the request's JSON object. Raises HTTPException 400 or 413."""
    body = await read_json_object(request)
    for name, value in body.items():
        if name == "rank" and "rank" in required:
            if type(value) is not int:
                raise HTTPException(400, "rank must be an integer")
        elif name not in texts:
            raise HTTPException(400, f"unknown field {name[:40]!r}")
        elif not isinstance(value, str) or len(value) > MAX_TEXT or has_controls(value):
            raise HTTPException(400, f"{name} must be a line of at most {MAX_TEXT} characters")
    for name in required:
        if name not in body:
            raise HTTPException(400, f"{name} is missing")
    return body
