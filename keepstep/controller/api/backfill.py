"""Routes for `keepstep fill`: add and remove backfill jobs."""

from __future__ import annotations

from typing import Any

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from keepstep.controller.api.bodies import read_json_object
from keepstep.controller.api.changes import ChangeQueue
from keepstep.core.events import BackfillAdded, BackfillRemoved
from keepstep.escaping import has_controls

MAX_ARGUMENTS = 1000
MAX_TEXT = 4096
MAX_PRIORITY = 1000


def routes(changes: ChangeQueue) -> list[BaseRoute]:
    """Return `POST /api/fill` and `/api/fill/remove`. A rejected request gets 409 with the reason."""

    async def add(request: Request) -> Response:
        return await changes.submit(request, _parse_add(await read_json_object(request)))

    async def remove(request: Request) -> Response:
        body = await read_json_object(request)
        if set(body) != {"fill"} or type(body["fill"]) is not int:
            raise HTTPException(400, 'expected {"fill": <job number>}')
        return await changes.submit(request, BackfillRemoved(fill=body["fill"]))

    return [
        Route("/api/fill", add, methods=["POST"]),
        Route("/api/fill/remove", remove, methods=["POST"]),
    ]


def _parse_add(body: dict[str, Any]) -> BackfillAdded:
    known = {"command", "directory", "priority", "by"}
    if unknown := sorted(set(body) - known):
        raise HTTPException(400, f"unknown field {unknown[0][:40]!r}")
    command, priority = body.get("command"), body.get("priority", 0)
    if not isinstance(command, list) or not command or len(command) > MAX_ARGUMENTS:
        raise HTTPException(400, f"command must be a list of 1 to {MAX_ARGUMENTS} strings")
    if not all(isinstance(argument, str) and "\0" not in argument for argument in command) or not command[0]:
        raise HTTPException(
            400, "command must consist of strings without NUL, and the first must not be empty"
        )
    if type(priority) is not int or abs(priority) > MAX_PRIORITY:
        raise HTTPException(400, f"priority must be an integer from -{MAX_PRIORITY} to {MAX_PRIORITY}")
    texts = {}
    for name in ("directory", "by"):
        value = body.get(name, "")
        if not isinstance(value, str) or len(value) > MAX_TEXT or has_controls(value):
            raise HTTPException(400, f"{name} must be a line of at most {MAX_TEXT} characters")
        texts[name] = value
    return BackfillAdded(command=tuple(command), priority=priority, **texts)
