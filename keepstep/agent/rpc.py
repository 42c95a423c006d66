"""Dispatch of the controller's RPCs for logs, diagnostics and checks. Recovery does not depend on them.

Each RPC has a name and an async handler that maps its arguments to bytes.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from keepstep.errors import KeepstepError
from keepstep.wire.messages import Answer, Ask
from keepstep.wire.transport.framing import MAX_FRAME_BYTES

Handler = Callable[[Mapping[str, Any]], Awaitable[bytes]]

ANSWER_TIMEOUT_S = 30.0
MAX_CONCURRENT = 16  # of one RPC, so that those that wait for storage leave room for the others
MAX_ANSWER_BYTES = MAX_FRAME_BYTES // 2  # a reply is sent as base64 in a single frame

log = logging.getLogger(__name__)


class RpcHandlers:
    """The agent's RPC handlers. Register them before the agent connects."""

    def __init__(self) -> None:
        self._handlers: dict[str, Handler] = {}
        self._running: Counter[str] = Counter()

    def add(self, what: str, handler: Handler) -> None:
        """Register the handler for `what`. A handler may raise KeepstepError or OSError with a one-line
        message.
        """
        assert what not in self._handlers, f"{what} already has a handler"
        self._handlers[what] = handler

    async def serve(self, ask: Ask, send: Callable[[Answer], None]) -> None:
        """Handle an RPC and pass the reply to `send`, unless the caller wants none."""
        answer = await self.answer(ask)
        if ask.request:
            send(answer)

    async def answer(self, ask: Ask) -> Answer:
        """Return the reply within ANSWER_TIMEOUT_S. Failures are returned as replies too."""
        handler = self._handlers.get(ask.what)
        if handler is None:
            return Answer(request=ask.request, ok=False, detail=f"this agent does not support {ask.what!r}")
        if self._running[ask.what] >= MAX_CONCURRENT:
            return Answer(request=ask.request, ok=False, detail="this agent has too many concurrent requests")
        self._running[ask.what] += 1
        try:
            data = await asyncio.wait_for(handler(ask.about), ANSWER_TIMEOUT_S)
        except TimeoutError:
            return Answer(request=ask.request, ok=False, detail=f"timed out after {ANSWER_TIMEOUT_S:g} s")
        except (KeepstepError, OSError, ValueError, KeyError, TypeError) as error:
            log.debug("RPC %s failed", ask.what, exc_info=True)
            return Answer(request=ask.request, ok=False, detail=f"{type(error).__name__}: {error}")
        finally:
            self._running[ask.what] -= 1
        if len(data) > MAX_ANSWER_BYTES:
            detail = f"the reply has {len(data)} bytes, the limit is {MAX_ANSWER_BYTES}"
            return Answer(request=ask.request, ok=False, detail=detail)
        return Answer(request=ask.request, ok=True, data=data)
