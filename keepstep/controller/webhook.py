"""Posts incident and job-end events to a URL, without ever blocking the controller.

Messages wait in a bounded queue and are retried with exponential backoff and jitter until they expire. The
signature covers the body and a timestamp. A failure is logged once, until a delivery succeeds again.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import hmac
import json
import random
import time
import uuid
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import httpx

from keepstep import __version__, clock

MAX_WAITING = 100
MAX_AGE_S = 900.0
FIRST_PAUSE_S = 1.0
LAST_PAUSE_S = 60.0
REQUEST_TIMEOUT_S = 10.0
CLOSING_S = 5.0
MAX_TEXT = 2000

SIGNATURE = "Keepstep-Signature"
TIMESTAMP = "Keepstep-Timestamp"
DELIVERY = "Keepstep-Delivery"

# Incident fields included in a message. Diagnostics stay in the ledger and the bundle.
FIELDS = (
    *("number", "state", "cause", "reason", "victims", "time_s", "generations", "replacements", "resolution"),
    *("verdict", "total_s", "phases_s", "steps_lost", "steps_recomputed", "transfer_bytes", "bit_exact"),
    *("inexact_reason", "unverified", "comparison", "would", "blame"),
)
JOB_ENDED = "job.ended"


def signature(secret: str, timestamp: str, body: bytes) -> str:
    """Return the signature header: the hex HMAC-SHA256 of the timestamp, a dot and the body."""
    digest = hmac.new(secret.encode(), timestamp.encode() + b"." + body, hashlib.sha256).hexdigest()
    return f"sha256={digest}"


@dataclass(slots=True)
class _Message:
    body: bytes
    queued_s: float
    tries: int = 0
    number: str = field(default_factory=lambda: uuid.uuid4().hex)


class Webhook:
    """Delivers events to `url`. Call `start` in the controller's event loop before `notify`."""

    def __init__(
        self,
        url: str,
        secret: str | None,
        job: str,
        log_line: Callable[[str, str], None],
        *,
        first_pause_s: float = FIRST_PAUSE_S,
        max_age_s: float = MAX_AGE_S,
        request_timeout_s: float = REQUEST_TIMEOUT_S,
    ) -> None:
        self._url, self._secret, self._job, self._log_line = url, secret, job, log_line
        self._first_pause_s = first_pause_s
        self._max_age_s = max_age_s
        self._request_timeout_s = request_timeout_s
        self._waiting: deque[_Message] = deque()
        self._more = asyncio.Event()
        self._closing = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._failure_logged = False
        self.counts = {"delivered": 0, "retried": 0, "dropped": 0}

    def start(self) -> None:
        """Start the delivery task."""
        self._task = asyncio.create_task(self._deliver_all(), name="webhook")

    def notify(self, event: str, about: Mapping[str, Any]) -> None:
        """Queue a message without blocking.

        `about` is the incident for "incident.opened" and "incident.closed", and the ledger's end entry for
        "job.ended".
        """
        if len(self._waiting) >= MAX_WAITING:
            self._waiting.popleft()  # keep the newest messages
            self._drop("the queue is full")
        self._waiting.append(_Message(self._body(event, about), clock.running_s()))
        self._more.set()

    def stats(self) -> dict[str, int]:
        """Return the delivery counts by outcome and the queue length, for the metrics."""
        return {**self.counts, "waiting": len(self._waiting)}

    async def close(self, timeout_s: float = CLOSING_S) -> None:
        """Try to deliver the remaining messages for up to `timeout_s`, then stop."""
        if self._task is None:
            return
        deadline_s = clock.running_s() + timeout_s
        self._closing.set()
        while self._waiting and clock.running_s() < deadline_s and not self._task.done():
            await asyncio.sleep(0.02)
        for _ in self._waiting:
            self._drop("the job has ended")
        self._waiting.clear()
        self._task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._task

    def _body(self, event: str, about: Mapping[str, Any]) -> bytes:
        message: dict[str, Any] = {"event": event, "job": self._job, "sent_by": f"keepstep {__version__}"}
        if event == JOB_ENDED:
            step = about.get("steps")
            message["end"] = {"exit_code": about["exit_code"], "reason": about["reason"], "step": step}
        else:
            message["incident"] = {name: about[name] for name in FIELDS if name in about}
        text = json.dumps(_bounded(message), sort_keys=True, default=str)
        return text.encode()

    async def _deliver_all(self) -> None:
        # Do not follow redirects: a signed message must only go to the configured URL.
        async with httpx.AsyncClient(
            timeout=self._request_timeout_s, follow_redirects=False, trust_env=False
        ) as client:
            while True:
                while not self._waiting:
                    self._more.clear()
                    await self._more.wait()
                await self._deliver(client, self._waiting[0])

    async def _deliver(self, client: httpx.AsyncClient, message: _Message) -> None:
        problem = await self._post(client, message)
        if problem is None:
            self.counts["delivered"] += 1
            if self._failure_logged:
                self._failure_logged = False
                self._log_line("webhook deliveries are succeeding again", "info")
            self._done(message)
            return
        if not self._failure_logged:
            self._failure_logged = True
            self._log_line(f"webhook delivery failed ({problem}); retrying", "warning")
        message.tries += 1
        longest_s = min(LAST_PAUSE_S, self._first_pause_s * 2 ** min(message.tries - 1, 10))
        pause_s = longest_s * random.uniform(0.5, 1.0)
        if clock.running_s() + pause_s - message.queued_s > self._max_age_s:
            self._drop(problem)
            self._done(message)
            return
        self.counts["retried"] += 1
        await self._pause(pause_s)

    async def _pause(self, pause_s: float) -> None:
        """Sleep before a retry. Closing shortens the wait, or the final job.ended message would never be
        attempted.
        """
        if self._closing.is_set():
            await asyncio.sleep(min(pause_s, self._first_pause_s))
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(pause_s):
                await self._closing.wait()

    async def _post(self, client: httpx.AsyncClient, message: _Message) -> str | None:
        """Post a message. Return None on success, or the reason for the failure."""
        timestamp = str(int(time.time()))
        headers = {"Content-Type": "application/json", TIMESTAMP: timestamp, DELIVERY: message.number}
        if self._secret is not None:
            headers[SIGNATURE] = signature(self._secret, timestamp, message.body)
        try:
            # Stream the response: only the status matters, and the body may be large.
            async with asyncio.timeout(self._request_timeout_s):
                async with client.stream("POST", self._url, content=message.body, headers=headers) as answer:
                    code = answer.status_code
        except (httpx.HTTPError, OSError, TimeoutError, ValueError) as error:
            return f"{type(error).__name__}: {str(error)[:200]}".removesuffix(": ")
        return None if 200 <= code < 300 else f"HTTP status {code}"

    def _done(self, message: _Message) -> None:
        if self._waiting and self._waiting[0] is message:
            self._waiting.popleft()

    def _drop(self, why: str) -> None:
        self.counts["dropped"] += 1
        if self.counts["dropped"] == 1:
            self._log_line(f"dropped a webhook message: {why}", "warning")


def _bounded(value: Any) -> Any:
    """Return a copy with long strings and collections truncated. The ledger has the full values."""
    if isinstance(value, str):
        return value if len(value) <= MAX_TEXT else value[:MAX_TEXT] + "..."
    if isinstance(value, Mapping):
        return {str(key): _bounded(item) for key, item in list(value.items())[:MAX_WAITING]}
    if isinstance(value, list | tuple):
        return [_bounded(item) for item in value[:MAX_WAITING]]
    return value
