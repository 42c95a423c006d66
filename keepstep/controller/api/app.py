"""The controller's HTTP API: job status and control. All requests require a token."""

from __future__ import annotations

import ipaddress
from collections.abc import Callable
from typing import TYPE_CHECKING

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route, WebSocketRoute
from starlette.types import ASGIApp, Receive, Scope, Send

from keepstep.controller.api import (
    backfill,
    diagnostics,
    health,
    migration,
    net,
    network,
    node_requests,
    signals,
)
from keepstep.controller.api.asgi import admit
from keepstep.controller.api.bodies import PROVEN_DIGEST, JsonResponse, parse_json, read_body
from keepstep.controller.api.changes import ChangeQueue
from keepstep.controller.metrics import CONTENT_TYPE
from keepstep.core.causes import STOP_CAUSES, EndCause
from keepstep.core.events.lifecycle import API_STOP
from keepstep.escaping import has_controls
from keepstep.wire.transport.auth import (
    CHALLENGE_HEADER,
    CHALLENGE_PATH,
    PROOF_SCHEME,
    Access,
    new_challenge,
    proven_access,
    read_token,
    same_token,
)

if TYPE_CHECKING:
    from keepstep.controller.controller import Controller

MAX_OPEN_CHALLENGES = 4096


def build_app(
    controller: Controller,
    *,
    open_metrics: bool = False,
    beside: Callable[[], str | None] = lambda: None,
    monitor: net.NetDocuments | None = None,
) -> Starlette:
    """Build the application for one controller.

    If `open_metrics` is set, loopback clients can read /metrics without a token. `beside()` returns the
    advertised address of the embedded agent: None if there is no such agent, and "" until it listens.
    `monitor` is the fleet monitor, if it is on.
    """

    async def job(request: Request) -> Response:
        """Return what an agent needs before it joins. Kept cheap, because thousands call it when a large job
        starts.
        """
        where = beside()
        return JsonResponse({"job": controller.spec.job, **({} if where is None else {"beside": where})})

    async def status(request: Request) -> Response:
        most = request.query_params.get("most")
        if most is not None and not (most.isascii() and most.isdecimal() and len(most) < 10):
            raise HTTPException(400, "most must be a number of ranks")
        return JsonResponse(controller.status(None if most is None else int(most)))

    async def incidents(request: Request) -> Response:
        return JsonResponse({"job": controller.spec.job, "incidents": controller.incidents.all()})

    async def incident(request: Request) -> Response:
        return JsonResponse(diagnostics.find_incident(controller, request))

    async def replicas(request: Request) -> Response:
        return JsonResponse(controller.replicas())

    async def metrics(request: Request) -> Response:
        return Response(controller.metrics.text(), headers={"Content-Type": CONTENT_TYPE})

    async def stop(request: Request) -> Response:
        hard, reason = await _parse_stop(request)
        controller.request_stop(API_STOP, hard=hard, reason=reason, cause=_parse_stop_cause(request))
        return JsonResponse({"stopping": True, "hard": hard}, status_code=202)

    changes = ChangeQueue(controller)
    app = Starlette(
        routes=[
            Route("/api/job", job),
            Route("/api/status", status),
            Route("/api/incidents", incidents),
            Route("/api/incidents/{number:int}", incident),
            Route("/api/replicas", replicas),
            Route("/metrics", metrics),
            Route("/api/stop", stop, methods=["POST"]),
            *diagnostics.routes(controller),
            *network.routes(controller),
            *net.routes(monitor),
            *migration.routes(changes),
            *node_requests.routes(controller),
            *signals.routes(controller, changes),
            *health.routes(controller),
            *backfill.routes(changes),
            WebSocketRoute("/agent", controller.serve_agent),
        ],
        exception_handlers={HTTPException: error_response},
    )
    app.add_middleware(RequireToken, token=controller.token, open_metrics=open_metrics)
    return app


async def _parse_stop(request: Request) -> tuple[bool, str]:
    """Return `hard` and `reason` of an optional body. Anything else is rejected with 400."""
    body = await read_body(request)
    value = parse_json(body) if body else {}
    is_known = isinstance(value, dict) and set(value) <= {"hard", "reason"}
    if not is_known or not isinstance(value.get("hard", False), bool):
        raise HTTPException(400, 'expected {"hard": true or false}, and optionally a "reason"')
    reason = value.get("reason", "")
    if not isinstance(reason, str) or len(reason) > migration.MAX_TEXT or has_controls(reason):
        raise HTTPException(400, f"reason must be a line of at most {migration.MAX_TEXT} characters")
    return value.get("hard", False), reason


def _parse_stop_cause(request: Request) -> EndCause | None:
    """Return the optional `cause` in the query. An unknown one is rejected with 400."""
    cause = request.query_params.get("cause")
    if cause is None:
        return None
    if cause not in STOP_CAUSES:
        raise HTTPException(400, f"cause must be one of {', '.join(STOP_CAUSES)}")
    return EndCause(cause)


async def error_response(request: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)
    return JsonResponse({"error": error.detail}, status_code=error.status_code, headers=error.headers)


class RequireToken:
    """Middleware that returns 401 without a valid token, and 403 for a write with the read-only token.

    It also issues the challenges for proofs. Agents authenticate in their first WebSocket message instead.
    """

    def __init__(self, app: ASGIApp, token: str, open_metrics: bool) -> None:
        self._app = app
        self._open_metrics = open_metrics
        self._token = token
        # A client cannot tell which token it has, so it derives a read-only one from either.
        self._read_tokens = (read_token(token), read_token(read_token(token)))
        self._challenges: dict[str, None] = {}  # unanswered, oldest first

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "http":
            if (rejection := self._reject(Request(scope))) is not None:
                await rejection(scope, receive, send)
                return
            await admit(scope)
            if scope["path"] == CHALLENGE_PATH:
                await JsonResponse({}, headers={CHALLENGE_HEADER: self._issue_challenge()})(
                    scope, receive, send
                )
                return
        await self._app(scope, receive, send)

    def _reject(self, request: Request) -> Response | None:
        # Older versions of Starlette let the Host header change `request.url.path`.
        if self._open_metrics and request.scope["path"] == "/metrics" and _is_loopback_client(request):
            return None
        access = self._access(request)
        if access is None:
            headers = {"WWW-Authenticate": "Bearer"}
            return JsonResponse({"error": "this job's token is missing or wrong"}, 401, headers)
        if access == "read" and request.method not in ("GET", "HEAD"):
            return JsonResponse(
                {
                    "error": "this token is read-only: changes need the job's full token (the file `token`, "
                    "next to `token.read`)"
                },
                403,
            )
        return None

    def _issue_challenge(self) -> str:
        if len(self._challenges) >= MAX_OPEN_CHALLENGES:
            del self._challenges[next(iter(self._challenges))]
        challenge = new_challenge()
        self._challenges[challenge] = None
        return challenge

    def _access(self, request: Request) -> Access | None:
        match request.headers.get("authorization", "").split():
            case [scheme, token] if scheme.lower() == "bearer":
                if same_token(token, self._token):
                    return "full"
                return "read" if any(same_token(token, known) for known in self._read_tokens) else None
            case [scheme, challenge, digest, proof] if (
                scheme == PROOF_SCHEME and challenge in self._challenges
            ):
                del self._challenges[challenge]
                scope = request.scope
                scope[PROVEN_DIGEST] = digest
                query = scope["query_string"].decode("latin-1")
                return proven_access(
                    proof, self._token, challenge, request.method, scope["path"], query, digest
                )
        return None


def _is_loopback_client(request: Request) -> bool:
    """Return whether the client connects from a loopback address. That includes other users of this machine."""
    if request.client is None:
        return False
    # A proxy on this machine connects from a loopback address too, but names its own client.
    forwarded = " ".join(request.headers.getlist("x-forwarded-for")).replace(",", " ").split()
    try:
        return all(ipaddress.ip_address(host).is_loopback for host in (request.client.host, *forwarded))
    except ValueError:
        return False
