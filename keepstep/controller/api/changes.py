"""`ChangeQueue`, which passes the API's requests and signals to the controller one at a time.

Each can cost a ledger write. In the controller's own queue, a failure report would wait behind all of them.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

from keepstep.controller.api.asgi import stream_of
from keepstep.controller.api.bodies import JsonResponse
from keepstep.core.events import SignalSeen
from keepstep.core.job import requests as job_requests
from keepstep.errors import WireError

if TYPE_CHECKING:
    from keepstep.controller.controller import Controller

WAIT_S = 20.0


@contextlib.asynccontextmanager
async def holding(request: Request, *locks: asyncio.Lock | asyncio.Semaphore) -> AsyncIterator[None]:
    """Acquire the locks in order, and then a turn. Raises HTTPException 503 after `WAIT_S`."""
    async with contextlib.AsyncExitStack() as stack:
        try:
            async with asyncio.timeout(WAIT_S):
                for lock in locks:
                    await stack.enter_async_context(lock)
        except TimeoutError:
            raise HTTPException(503, f"earlier requests took over {WAIT_S:g} s: retry later") from None
        await stream_of(request.scope).take_turn()
        yield


class ChangeQueue:
    """Submits one controller's changes. A stop does not wait here."""

    def __init__(self, controller: Controller) -> None:
        self._controller = controller
        self._lock = asyncio.Lock()

    async def submit(self, request: Request, event: job_requests.Request) -> Response:
        """Return 202 once the event is in the ledger. Raises HTTPException 409 with the reason of a rejection."""
        async with holding(request, self._lock):
            rejection = await self._controller.request(event)
        if rejection is not None:
            raise HTTPException(409, rejection)
        return JsonResponse({"accepted": True}, status_code=202)

    async def post_signal(self, request: Request, signal: SignalSeen) -> Response:
        """Return 202 once the signal is queued. Raises HTTPException 400 if it is invalid."""
        async with holding(request, self._lock):
            try:
                self._controller.health.post(signal)
            except WireError as error:
                raise HTTPException(400, str(error)) from None
            await self._controller.catch_up()
        return JsonResponse({"accepted": True}, status_code=202)
