"""The webhook against a real HTTP server that fails, hangs, redirects and recovers."""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import json
import shutil
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from keepstep.controller.webhook import MAX_WAITING, Webhook
from keepstep.ledger.incidents import IncidentIndex
from tests.support.needs import needs
from tests.support.waiting import wait_until_async

SECRET = "a secret of the receiver"


class Receiver:
    """An HTTP server. `answers` lists the responses in order, each a status or "hang"; the last one repeats."""

    def __init__(self, context: ssl.SSLContext | None = None) -> None:
        self.answers: list[int | str] = [204]
        self.seen: list[tuple[str, dict[str, str], bytes]] = []
        self.released = threading.Event()
        receiver = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["Content-Length"]))
                receiver.seen.append((self.path, dict(self.headers.items()), body))
                answer = receiver.answers.pop(0) if len(receiver.answers) > 1 else receiver.answers[0]
                if answer == "hang":
                    receiver.released.wait(20)
                    return
                self.send_response(int(answer))
                if answer == 302:
                    self.send_header("Location", "/elsewhere")
                self.end_headers()

            def log_message(self, *_: Any) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        if context is not None:
            # Do the handshake in the handler's thread, so that a client that aborts it does not block the
            # others.
            self._server.socket = context.wrap_socket(
                self._server.socket, server_side=True, do_handshake_on_connect=False
            )
        scheme = "http" if context is None else "https"
        self.url = f"{scheme}://127.0.0.1:{self._server.server_address[1]}/hook"
        self._thread = threading.Thread(target=self._server.serve_forever, daemon=True)
        self._thread.start()

    def close(self) -> None:
        self.released.set()
        self._server.shutdown()
        self._server.server_close()


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    item = Receiver()
    yield item
    item.close()


@pytest.fixture
def closed_url() -> Iterator[str]:
    """Yield a URL whose port is bound but not listening."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{closed.getsockname()[1]}/hook"


def incident(number: int = 1, **more: Any) -> dict[str, Any]:
    return {"number": number, "cause": "death", "reason": "rank 1 died", "evidence": {"1": "secret"}, **more}


class Harness:
    """A webhook and its log messages. The request timeout is generous for loaded machines."""

    def __init__(self, url: str, secret: str | None = SECRET, **limits: float) -> None:
        self.logs: list[str] = []
        limits = {"first_pause_s": 0.02, "request_timeout_s": 15.0, **limits}
        self.hook = Webhook(url, secret, "job-1", lambda text, level: self.logs.append(text), **limits)


@pytest.mark.slow
def test_incident_events_arrive_signed(receiver: Receiver) -> None:
    async def run() -> None:
        harness = Harness(receiver.url)
        index = IncidentIndex()
        index.on_change = harness.hook.notify
        harness.hook.start()
        index.add("incident", incident(), 1.0)
        index.add("incident_phase", incident(generations=[1]), 2.0)
        index.add("incident_closed", incident(resolution="rebuilt", inexact_reason="a file changed"), 3.0)
        await wait_until_async(lambda: len(receiver.seen) == 2)
        await harness.hook.close()
        assert harness.hook.stats() == {"delivered": 2, "retried": 0, "dropped": 0, "waiting": 0}
        assert harness.logs == []

    asyncio.run(run())
    bodies = [json.loads(body) for _, _, body in receiver.seen]
    assert [body["event"] for body in bodies] == ["incident.opened", "incident.closed"]
    assert bodies[1]["incident"]["state"] == "closed" and bodies[1]["incident"]["resolution"] == "rebuilt"
    assert bodies[1]["incident"]["inexact_reason"] == "a file changed"
    assert all(body["job"] == "job-1" and "evidence" not in body["incident"] for body in bodies)
    for _, headers, body in receiver.seen:  # verify as docs/reference/http-api.md describes
        signed = headers["Keepstep-Timestamp"].encode() + b"." + body
        expected = hmac.new(SECRET.encode(), signed, hashlib.sha256).hexdigest()
        assert headers["Keepstep-Signature"] == f"sha256={expected}"
        assert abs(time.time() - int(headers["Keepstep-Timestamp"])) < 300
        assert headers["Content-Type"] == "application/json"
    assert len({headers["Keepstep-Delivery"] for _, headers, _ in receiver.seen}) == 2


@pytest.mark.slow
def test_long_strings_and_lists_are_truncated(receiver: Receiver) -> None:
    """The limits are those in docs/reference/http-api.md: 2,000 characters and 100 entries."""
    victims = [{"rank": rank, "reason": "y" * 10_000} for rank in range(2000)]

    async def run() -> None:
        harness = Harness(receiver.url)
        harness.hook.start()
        harness.hook.notify("incident.opened", incident(reason="x" * 10_000, victims=victims))
        await wait_until_async(lambda: harness.hook.counts["delivered"] == 1)
        await harness.hook.close()

    asyncio.run(run())
    body = receiver.seen[0][2]
    payload = json.loads(body)["incident"]
    assert payload["reason"] == "x" * 2000 + "..."
    assert [victim["rank"] for victim in payload["victims"]] == list(range(100))
    assert {victim["reason"] for victim in payload["victims"]} == {"y" * 2000 + "..."}
    assert len(body) < 210_000


@pytest.mark.slow
def test_failed_deliveries_are_retried_and_logged_once(receiver: Receiver) -> None:
    receiver.answers = [500, "hang", 503, 200]

    async def run() -> None:
        harness = Harness(receiver.url, request_timeout_s=0.5)
        harness.hook.start()
        harness.hook.notify("incident.opened", incident(1))
        harness.hook.notify("incident.closed", incident(1))
        assert not receiver.seen, "queuing does not wait for the receiver"
        await wait_until_async(lambda: harness.hook.counts["delivered"] == 2)
        await harness.hook.close()
        # On a loaded machine, other requests may time out too.
        assert harness.hook.counts["retried"] >= 3
        assert "delivery failed" in harness.logs[0] and "succeeding again" in harness.logs[1]

    asyncio.run(run())
    stats = [headers["Keepstep-Delivery"] for _, headers, _ in receiver.seen]
    assert len(set(stats[:4])) == 1, "retries keep the delivery id"


@pytest.mark.slow
def test_redirects_are_not_followed_and_expired_messages_are_dropped(receiver: Receiver) -> None:
    receiver.answers = [302]

    async def run() -> None:
        harness = Harness(receiver.url, secret=None, max_age_s=0.3)
        harness.hook.start()
        harness.hook.notify("incident.opened", incident())
        await wait_until_async(lambda: harness.hook.counts["dropped"] == 1)
        await harness.hook.close()
        assert "HTTP status 302" in harness.logs[0] and "dropped a webhook message" in harness.logs[1]

    asyncio.run(run())
    assert {path for path, _, _ in receiver.seen} == {"/hook"}
    assert all("Keepstep-Signature" not in headers for _, headers, _ in receiver.seen)


def test_queue_and_close_are_bounded_when_the_receiver_is_down(closed_url: str) -> None:
    async def run() -> None:
        harness = Harness(closed_url, first_pause_s=60.0)
        harness.hook.start()
        for number in range(MAX_WAITING + 50):
            harness.hook.notify("incident.opened", incident(number, reason="x" * 10_000))
        assert harness.hook.stats()["waiting"] == MAX_WAITING
        # One line for the dropped messages and one for the failed delivery.
        await wait_until_async(lambda: len(harness.logs) == 2)
        async with asyncio.timeout(20):  # the next retry is at least 30 s away
            await harness.hook.close(timeout_s=0.2)
        assert harness.hook.stats()["waiting"] == 0 and harness.hook.counts["dropped"] == MAX_WAITING + 50
        assert len(harness.logs) == 2, "each failure is logged once"

    asyncio.run(run())


@pytest.mark.slow
def test_job_end_is_delivered_during_a_long_backoff(receiver: Receiver) -> None:
    receiver.answers = [503, 204]

    async def run() -> None:
        harness = Harness(receiver.url, first_pause_s=60.0)
        index = IncidentIndex()
        index.on_change = harness.hook.notify
        harness.hook.start()
        index.add("incident", incident(), 1.0)
        await wait_until_async(lambda: harness.hook.counts["retried"] == 1)
        index.add("end", {"exit_code": 137, "reason": "rank 1 died", "steps": 12, "by": ""}, 2.0)
        await harness.hook.close(timeout_s=15.0)  # the next retry is at least 30 s away
        assert harness.hook.stats() == {"delivered": 2, "retried": 1, "dropped": 0, "waiting": 0}

    asyncio.run(run())
    last = json.loads(receiver.seen[-1][2])
    assert (last["event"], last["job"]) == ("job.ended", "job-1") and "incident" not in last
    assert last["end"] == {"exit_code": 137, "reason": "rank 1 died", "step": 12}


@pytest.mark.slow
@needs("openssl", shutil.which("openssl"), "needs openssl to make a certificate")
def test_untrusted_certificate_prevents_delivery(tmp_path: Path) -> None:
    key, certificate = tmp_path / "key.pem", tmp_path / "cert.pem"
    subprocess.run(
        [
            *(
                "openssl",
                "req",
                "-x509",
                "-newkey",
                "ec",
                "-pkeyopt",
                "ec_paramgen_curve:prime256v1",
                "-nodes",
            ),
            *("-keyout", str(key), "-out", str(certificate), "-subj", "/CN=127.0.0.1"),
            *("-addext", "subjectAltName=IP:127.0.0.1"),
        ],
        check=True,
        capture_output=True,
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    receiver = Receiver(context)

    async def run() -> None:
        harness = Harness(receiver.url)
        harness.hook.start()
        harness.hook.notify("incident.opened", incident())
        await wait_until_async(lambda: bool(harness.logs))
        await harness.hook.close(timeout_s=0.1)
        assert (
            harness.hook.counts["delivered"] == 0 and "certificate verify failed" in harness.logs[0].lower()
        )

    try:
        asyncio.run(run())
        assert receiver.seen == []
    finally:
        receiver.close()
