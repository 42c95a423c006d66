"""Routes for the fleet monitor's documents, served by a job's controller and by `keepstep monitor`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route


class NetDocuments(Protocol):
    """The source of the documents."""

    def document(self, name: str) -> bytes:
        """Return the latest version of the named document, as JSON."""


def routes(documents: NetDocuments | None) -> list[Route]:
    """Return one route for each document. They answer 404 if `documents` is None."""

    def serve(name: str) -> Callable[[Request], Awaitable[Response]]:
        async def get(request: Request) -> Response:
            if documents is None:
                raise HTTPException(404, "the fleet monitor is off: start the job with --net-monitor")
            return Response(documents.document(name), media_type="application/json")

        return get

    return [
        Route("/api/net/clocks", serve("clocks")),
        Route("/api/net/matrix", serve("matrix")),
        Route("/api/net/diagnosis", serve("diagnosis")),
    ]
