"""The dashboard's HTTP server: the page, its documents, and requests that it forwards to the controller."""

from __future__ import annotations

import json
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from keepstep.client.job import Job, controller_of, post
from keepstep.controller.api.app import error_response
from keepstep.controller.api.bodies import JsonResponse, read_json_object
from keepstep.controller.api.server import Server
from keepstep.dashboard.address import is_private
from keepstep.dashboard.documents import Documents
from keepstep.dashboard.guard import Guard
from keepstep.errors import KeepstepError

STATIC = Path(__file__).with_name("static")
WRITE_TOKEN_HEADER = "X-Keepstep-Write-Token"
DOCUMENTS = ("state", "incidents", "figures", "health", "network", "guarantee")
ACTIONS = ("moves", "drains", "undrains")
# Not from `mimetypes`, whose answers depend on the machine. Browsers reject modules of a wrong type.
_MEDIA_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}


class Dashboard:
    """Serves one job's dashboard on `listener`, to those who have the view `token`.

    Attributes:
        last_viewed_s: The monotonic time of the last request with the token, or of the start.
    """

    def __init__(self, job: Job, listener: socket.socket, token: str, node_dirs: Sequence[Path] = ()) -> None:
        self.last_viewed_s = time.monotonic()
        self._documents = Documents(job, node_dirs)
        files = {f"/static/{path.name}": path for path in STATIC.glob("*") if path.suffix in _MEDIA_TYPES}
        app = Starlette(
            routes=[
                _file_route("/", STATIC / "index.html"),
                *(_file_route(url, path) for url, path in files.items()),
                *(_document_route(f"/api/{name}", getattr(self._documents, name)) for name in DOCUMENTS),
                *(Route(f"/api/{name}", self._act, methods=["POST"]) for name in ACTIONS),
            ],
            middleware=[
                Middleware(Guard, token=token, loopback_only=is_private(listener), on_viewed=self._on_viewed)
            ],
            exception_handlers={HTTPException: error_response, KeepstepError: _unavailable},
        )
        self._server = Server(app, listener)

    def start(self) -> None:
        self._server.start()

    async def stop(self) -> None:
        await self._server.stop()

    def _on_viewed(self) -> None:
        self.last_viewed_s = time.monotonic()

    async def _act(self, request: Request) -> Response:
        """Forward a request with the user's write token. The dashboard never lends its own."""
        token = request.headers.get(WRITE_TOKEN_HEADER, "").strip()
        wrong_token = HTTPException(
            403, "this needs the job's write token: the file `token` in its run directory"
        )
        if not (token and token.isascii() and token.isprintable()):
            raise wrong_token
        if request.headers.get("content-type", "").partition(";")[0].strip().lower() != "application/json":
            raise HTTPException(415, "the request must be application/json")
        body, path = await read_json_object(request), request.scope["path"]
        if path != "/api/undrains":
            body = {**body, "reason": body.get("reason") or "manual request", "by": "dashboard"}
        status, error = await run_in_threadpool(self._forward, path, body, token)
        if status in (401, 403):
            raise wrong_token
        if status not in (200, 202):
            raise HTTPException(status, error or f"the controller returned HTTP status {status}")
        return JsonResponse({"accepted": True}, 202)

    def _forward(self, path: str, body: Mapping[str, Any], token: str) -> tuple[int, str]:
        return post(replace(controller_of(self._documents.snapshot().job), token=token), path, body)


def _file_route(url: str, path: Path) -> Route:
    def file(request: Request) -> Response:  # Starlette runs this in a thread
        return Response(path.read_bytes(), media_type=_MEDIA_TYPES[path.suffix])

    return Route(url, file)


def _document_route(url: str, load: Callable[[], Mapping[str, Any]]) -> Route:
    def document(request: Request) -> Response:  # Starlette runs this in a thread
        value = load()
        try:
            return JsonResponse(value)
        except ValueError:  # JSON has no NaN or infinity
            return JsonResponse(json.loads(json.dumps(value), parse_constant=lambda _: None))

    return Route(url, document)


async def _unavailable(request: Request, error: Exception) -> Response:
    return JsonResponse({"error": str(error)}, 503)
