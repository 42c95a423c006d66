"""Routes for the fleet monitor's documents, served by a job's controller and by `keepstep monitor`."""

from __future__ import annotations

from typing import Protocol

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from keepstep.core.network.summary import DOCUMENTS


class NetDocuments(Protocol):
    """The source of the documents."""

    def document(self, name: str) -> bytes:
        """Return the latest version of one of `DOCUMENTS`, as JSON."""


def routes(documents: NetDocuments | None) -> list[Route]:
    """Return one route for each document. They answer 404 if `documents` is None."""

    def route(name: str) -> Route:
        async def get(request: Request) -> Response:
            if documents is None:
                raise HTTPException(404, "the fleet monitor is off: start the job with --net-monitor")
            return Response(documents.document(name), media_type="application/json")

        return Route(f"/api/net/{name}", get)

    return [route(name) for name in DOCUMENTS]
