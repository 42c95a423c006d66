"""Route for posting health signals. They are validated here and evaluated by the policy in the state machine."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from keepstep.controller.api.bodies import read_json_object
from keepstep.controller.api.changes import ChangeQueue
from keepstep.core.events import (
    SEVERITIES,
    SIGNAL_BOOL_FIELDS,
    SIGNAL_FLOAT_FIELDS,
    SIGNAL_INT_FIELDS,
    SIGNAL_TEXT_FIELDS,
    SignalSeen,
)
from keepstep.escaping import has_controls

if TYPE_CHECKING:
    from keepstep.controller.controller import Controller

MAX_TEXT = 500


def routes(controller: Controller, changes: ChangeQueue) -> list[BaseRoute]:
    """Return `POST /api/signals`, which takes one signal. An unknown node gets 404."""

    async def signal(request: Request) -> Response:
        event = SignalSeen(**await _body(request))
        if event.node not in controller.nodes:
            raise HTTPException(
                404, f"there is no node {event.node}: {', '.join(controller.nodes) or 'none'}"
            )
        return await changes.post_signal(request, event)

    return [Route("/api/signals", signal, methods=["POST"])]


async def _body(request: Request) -> dict[str, Any]:
    """Read and validate the signal's fields. Raises HTTPException 400 or 413."""
    body = await read_json_object(request)
    for name, value in body.items():
        if name in SIGNAL_TEXT_FIELDS:
            valid = isinstance(value, str) and len(value) <= MAX_TEXT and not has_controls(value)
        elif name in SIGNAL_INT_FIELDS:
            valid = type(value) is int and 0 <= value < 1 << 31
        elif name in SIGNAL_FLOAT_FIELDS:
            valid = type(value) in (int, float) and abs(value) < 1e18
        elif name in SIGNAL_BOOL_FIELDS:
            valid = isinstance(value, bool)
        else:
            raise HTTPException(400, f"unknown field {name[:40]!r}")
        if not valid:
            raise HTTPException(400, f"{name} has an invalid value")
    for name in ("node", "source", "kind", "severity"):
        if not body.get(name):
            raise HTTPException(400, f"{name} is missing")
    if body["severity"] not in SEVERITIES:
        raise HTTPException(400, f"severity must be one of {', '.join(SEVERITIES)}")
    return body
