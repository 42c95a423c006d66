"""Read-only routes that fetch diagnostics, logs and step reports from the nodes, and their clocks' history."""

from __future__ import annotations

import asyncio
import json
from collections import defaultdict
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import BaseRoute, Route

from keepstep.controller.agents.rpc import UnknownNodeError
from keepstep.controller.api.asgi import stream_of
from keepstep.controller.api.changes import holding
from keepstep.core.retention import SAMPLED_RANKS
from keepstep.ledger.clocks import read_stored_history

if TYPE_CHECKING:
    from keepstep.controller.controller import Controller

ANSWER_TIMEOUT_S = 20.0
MAX_ABOUT_BYTES = 48 << 10
MAX_INDEX = 1 << 43  # for ranks and cursors, which an agent uses in file names and as offsets
MAX_FETCHES = 8  # at once
# An answer arrives on its agent's connection, outside any turn. The controller's own node also reads it in this
# process, which takes about 50 ms for 1 MiB of logs.
COST_PER_BYTE_S = 50e-9


def routes(controller: Controller) -> list[BaseRoute]:
    """Return `/api/incidents/N/evidence/NODE`, `/api/nodes/NODE/{logs,reports}` and `/api/clock-history`."""
    # An agent serves only a few requests at once, and the controller needs them to replicate its ledger.
    node_locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
    fetching = asyncio.Semaphore(MAX_FETCHES)

    async def fetch(request: Request, method: str, params: dict[str, Any], media_type: str) -> Response:
        node = request.path_params["node"]
        try:
            controller.require_node(node)
        except UnknownNodeError as error:
            raise HTTPException(404, str(error)) from None
        async with holding(request, node_locks[node], fetching):
            answer = await controller.ask(node, method, params, ANSWER_TIMEOUT_S)
            stream_of(request.scope).budget.charge(len(answer.data) * COST_PER_BYTE_S)
        if not answer.ok:
            raise HTTPException(503, answer.detail)
        return Response(answer.data, media_type=media_type)

    async def archive(request: Request) -> Response:
        params = {"incident": find_incident(controller, request)["number"]}
        return await fetch(request, "evidence-files", params, "application/gzip")

    async def logs(request: Request) -> Response:
        return await fetch(request, "logs", _log_params(_read_about(request)), "application/json")

    async def reports(request: Request) -> Response:
        return await fetch(request, "reports", _report_params(_read_about(request)), "application/json")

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


def find_incident(controller: Controller, request: Request) -> Mapping[str, Any]:
    """Return the incident that the request's path names. Raises HTTPException 404."""
    number = request.path_params["number"]
    found = controller.incidents.get(number)
    if found is None:
        raise HTTPException(404, f"there is no incident {number}")
    return found


def _read_about(request: Request) -> dict[str, Any]:
    """Return the JSON object in the query parameter `about`. Raises HTTPException 400 or 413."""
    text = request.query_params.get("about", "{}")
    if len(text) > MAX_ABOUT_BYTES:
        raise HTTPException(413, "the query is too large")
    try:
        value = json.loads(text)
    except (ValueError, RecursionError):
        raise HTTPException(400, "`about` is not JSON") from None
    if not isinstance(value, dict):
        raise HTTPException(400, "`about` must be an object")
    return value


def _log_params(about: Mapping[str, Any]) -> dict[str, Any]:
    rank, node = about.get("rank"), about.get("node")
    if not isinstance(node, str | None):
        raise HTTPException(400, "`node` in `about` must be a string")
    return {
        "rank": None if rank is None else _integer(rank, "`rank`"),
        "node": node,
        "since_ns": _integer(about.get("since_ns", 0), "`since_ns`"),
        "whole": bool(about.get("whole")),
        "cursors": _cursors(about),
    }


def _report_params(about: Mapping[str, Any]) -> dict[str, Any]:
    ranks = about.get("ranks")
    if not isinstance(ranks, list) or len(ranks) > SAMPLED_RANKS:
        raise HTTPException(
            400, f'`about` must list at most {SAMPLED_RANKS} ranks, as in about={{"ranks":[0]}}'
        )
    return {"ranks": [_index(rank, "a rank") for rank in ranks], "cursors": _cursors(about)}


def _cursors(about: Mapping[str, Any]) -> dict[str, int]:
    cursors = about.get("cursors", {})
    if not isinstance(cursors, dict):
        raise HTTPException(400, "`cursors` in `about` must be an object")
    return {name: _index(offset, "a cursor") for name, offset in cursors.items()}


def _index(value: Any, name: str) -> int:
    if not 0 <= (number := _integer(value, name)) <= MAX_INDEX:
        raise HTTPException(400, f"{name} in `about` must be from 0 to {MAX_INDEX}")
    return number


def _integer(value: Any, name: str) -> int:
    """Convert a number or a string of digits. Raises HTTPException 400."""
    try:
        return int(value)
    except (TypeError, ValueError, OverflowError):
        raise HTTPException(400, f"{name} in `about` must be an integer") from None
