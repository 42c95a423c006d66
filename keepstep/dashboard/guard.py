"""Admit requests to the dashboard: only for its own host, from its own page, and with the view token.

There are no cookies, so a browser never attaches a credential to another site's request. The host and origin
checks are a second line of defence, also against DNS rebinding.
"""

from __future__ import annotations

from collections.abc import Callable
from urllib.parse import urlsplit

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from keepstep.config.addresses import is_loopback
from keepstep.controller.api.asgi import admit
from keepstep.controller.api.bodies import JsonResponse
from keepstep.wire.transport.auth import same_token

RESPONSE_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data: blob:; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "Cache-Control": "no-store",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}


class Guard:
    """Middleware that rejects foreign requests and adds `RESPONSE_HEADERS`. Static files need no token.

    Args:
        loopback_only: Whether to accept only loopback names in the Host header, with any port (for tunnels).
        on_viewed: Called for each request that has the token.
    """

    def __init__(self, app: ASGIApp, token: str, loopback_only: bool, on_viewed: Callable[[], None]) -> None:
        self._app, self._token, self._loopback_only, self._on_viewed = app, token, loopback_only, on_viewed

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(RESPONSE_HEADERS)
            await send(message)

        rejection = self._reject(scope["path"], Headers(scope=scope)) if scope["type"] == "http" else None
        if scope["type"] == "http" and rejection is None and not _is_public(scope["path"]):
            await admit(scope)
        await (rejection or self._app)(scope, receive, send_with_headers)

    def _reject(self, path: str, headers: Headers) -> Response | None:
        host = headers.get("host", "")
        if self._loopback_only and not _names_loopback(host):
            return JsonResponse({"error": "open the dashboard as localhost or 127.0.0.1"}, 403)
        if _is_public(path):
            return None
        if headers.get("sec-fetch-site", "none") not in ("same-origin", "none"):
            return JsonResponse({"error": "requests from other sites are not accepted"}, 403)
        if not _has_own_origin(headers):
            error = "requests from other sites are not accepted: a proxy must set X-Forwarded-Host"
            return JsonResponse({"error": error}, 403)
        scheme, _, presented = headers.get("authorization", "").partition(" ")
        if scheme.lower() != "bearer" or not same_token(presented.strip(), self._token):
            error = "the dashboard's token is missing or wrong: open the whole URL that Keepstep gave you"
            return JsonResponse({"error": error}, 401, {"WWW-Authenticate": "Bearer"})
        self._on_viewed()
        return None


def _is_public(path: str) -> bool:
    return path == "/" or path.startswith("/static/")


def _has_own_origin(headers: Headers) -> bool:
    """Return whether a request that names its origin comes from the host to which the browser sent it.

    A proxy names that host in X-Forwarded-Host. Another site cannot add that header, because CORS is never allowed.
    """
    hosts = (headers.get("host", ""), headers.get("x-forwarded-host", "").partition(",")[0].strip())
    origins = [f"{scheme}://{host}" for scheme in ("http", "https") for host in hosts if host]
    return headers.get("origin") in (None, *origins)


def _names_loopback(host_header: str) -> bool:
    try:
        name = urlsplit(f"//{host_header}").hostname or ""
    except ValueError:
        return False
    return name == "localhost" or is_loopback(name)
