"""HTTP and WebSocket behaviour of the server's connections, with and without TLS."""

from __future__ import annotations

import asyncio
import contextlib
import socket as sockets
import ssl

import pytest
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route, WebSocketRoute
from websockets.exceptions import ConnectionClosed, InvalidHandshake

from keepstep.agent.control.client import connect_directly
from keepstep.controller.agents.connection import ON_AUTHENTICATED
from keepstep.controller.api import asgi, budget, stream, websocket
from keepstep.controller.api.app import RequireToken
from keepstep.controller.api.server import Server, bind
from keepstep.wire.transport.framing import MAX_FRAME_BYTES
from tests.support.certificates import Authority
from tests.support.waiting import wait_until_async

CLOSE = "Connection: close"
LARGE = bytes(8 << 20)  # more than the sockets' buffers hold
UPGRADE = (
    "Upgrade: websocket",
    "Connection: Upgrade",
    "Sec-WebSocket-Version: 13",
    f"Sec-WebSocket-Key: {'A' * 22}==",
)


def head(line, *headers):
    return "\r\n".join([f"{line} HTTP/1.1", "Host: x", *headers, "", ""]).encode()


def admitting(app):
    """Treat every HTTP request as authenticated."""

    async def admit_all(scope, receive, send):
        if scope["type"] == "http":
            await asgi.admit(scope)
        await app(scope, receive, send)

    return admit_all


class EchoSite:
    """A server that echoes bodies and messages while `proceed` is set."""

    def __init__(self, tls, wrap):
        self.proceed = asyncio.Event()
        self.proceed.set()
        self.entered = asyncio.Event()
        self.ended = asyncio.Queue()
        self.writers = []
        self.paths = []  # of the requests that have reached `echo_body`
        self.context = tls and tls.client()
        routes = [
            Route("/", self.echo_body, methods=["GET", "POST"]),
            Route("/metrics", self.echo_body),
            Route("/bytes/{size:int}", lambda request: Response(bytes(request.path_params["size"]))),
            Route("/bug", lambda request: 1 / 0),
            WebSocketRoute("/socket", self.echo_messages),
        ]
        listener = bind("127.0.0.1", 0)
        self.listener = listener
        self.address = listener.getsockname()
        self.server = Server(wrap(Starlette(routes=routes)), listener, tls=tls)

    async def echo_body(self, request):
        body = await request.body() if request.method == "POST" else b"page"
        self.paths.append(request.scope["path"])
        self.entered.set()
        await self.proceed.wait()
        return Response(body)

    async def echo_messages(self, socket):
        await socket.accept()
        socket.scope["state"][ON_AUTHENTICATED]()
        await self.proceed.wait()
        while (message := await socket.receive())["type"] == "websocket.receive":
            await socket.send({**message, "type": "websocket.send"})
        self.ended.put_nowait((message["code"], message.get("reason")))

    async def send(self, data, source="127.0.0.1"):
        reader, writer = await asyncio.open_connection(
            *self.address, ssl=self.context, local_addr=(source, 0)
        )
        self.writers.append(writer)
        writer.write(data)
        return reader

    async def ask(self, data):
        return await (await self.send(data)).read()

    def dial(self):
        """Return a blocking socket with a small buffer, for use in a thread."""
        sock = sockets.socket()
        sock.setsockopt(sockets.SOL_SOCKET, sockets.SO_RCVBUF, 4096)
        sock.settimeout(60)
        sock.connect(self.address)
        return self.context.wrap_socket(sock) if self.context else sock

    def connect(self, path="/socket"):
        url = self.server.url.replace("http", "ws", 1) + path
        return connect_directly(url, ssl=self.context, max_size=None)


@pytest.fixture(scope="module", params=["plain", "tls"])
def tls(request, tmp_path_factory):
    return (
        Authority(tmp_path_factory.mktemp("asgi") / "tls").issue("node") if request.param == "tls" else None
    )


@pytest.fixture
def run(tls, caplog):
    """Runs a scenario, and checks that the server logs only the expected messages."""

    def run_scenario(scenario, *, wrap=admitting, logged=()):
        async def main():
            site = EchoSite(tls, wrap)
            site.server.start()
            await asyncio.wait_for(scenario(site), 60)
            for writer in site.writers:
                writer.close()
            await site.server.stop()
            await wait_until_async(lambda: not site.server.unauthenticated)

        asyncio.run(main())
        assert caplog.messages == list(logged)

    return run_scenario


@pytest.mark.parametrize(
    ("request_bytes", "status", "body"),
    [
        pytest.param(b"GET / HTTP/1.0\r\n\r\n", 200, b"page", id="HTTP 1.0"),
        pytest.param(head("HEAD /", CLOSE), 200, b"", id="HEAD"),
        pytest.param(head("GET /%6detrics?a=b", CLOSE), 200, b"page", id="quoted path"),
        pytest.param(head("GET /", "Upgrade: h2c", CLOSE), 200, b"page", id="other upgrade"),
        pytest.param(
            head("POST /", CLOSE, f"Content-Length: {len(LARGE)}") + LARGE,
            200,
            LARGE,
            id="large",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            head("POST /no", CLOSE, f"Content-Length: {len(LARGE)}") + LARGE,
            404,
            b"Not Found",
            id="unread body",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            head("POST /", CLOSE, "Transfer-Encoding: chunked") + b"1\r\na\r\n1\r\nb\r\n0\r\n\r\n",
            200,
            b"ab",
            id="chunks",
        ),
        pytest.param(
            head("POST /", "Transfer-Encoding: chunked") + b"z\r\n", 400, b"Bad Request", id="bad chunk"
        ),
        pytest.param(b"nonsense\r\n\r\n", 400, b"Bad Request", id="bad head"),
        pytest.param(b"G" * (stream.MAX_UNAUTHENTICATED_BYTES + 1), 400, b"Bad Request", id="long head"),
        pytest.param(head("GET /", *["a: b"] * 2000), 400, b"Bad Request", id="many headers"),
        pytest.param(head("GET /" + "1" * 5000), 400, b"Bad Request", id="long path"),
        pytest.param(head("GET /socket", *UPGRADE[:-1]), 400, b"Bad Request", id="no key"),
    ],
)
def test_request_gets_its_response(run, request_bytes, status, body):
    async def scenario(site):
        response_head, _, received = (await site.ask(request_bytes)).partition(b"\r\n\r\n")
        assert int(response_head.split()[1]) == status
        assert received == body

    run(scenario)


def test_pipelined_requests_are_answered_in_order(run):
    async def scenario(site):
        answer = await site.ask(head("GET /") + head("HEAD /no") + head("PUT /", CLOSE))
        assert [part[:3] for part in answer.split(b"HTTP/1.1 ")[1:]] == [b"200", b"404", b"405"]

    run(scenario)


def test_waiting_client_is_asked_for_its_body(run):
    async def scenario(site):
        reader = await site.send(head("POST /", CLOSE, "Expect: 100-continue", "Content-Length: 2"))
        assert (await reader.readline()).startswith(b"HTTP/1.1 100")
        site.writers[0].write(b"ab")
        assert (await reader.read()).endswith(b"ab")

    run(scenario)


def test_application_error_is_logged(run):
    async def scenario(site):
        assert (await site.ask(head("GET /bug"))).startswith(b"HTTP/1.1 500")

    run(scenario, logged=["a request failed"])


@pytest.mark.parametrize(
    "sent",
    [head("GET /"), head("POST /", "Content-Length: 2"), head("GET /socket", *UPGRADE)],
    ids=["idle", "body", "ping"],
)
def test_silent_client_is_disconnected(run, monkeypatch, sent):
    monkeypatch.setattr(asgi, "REQUEST_TIMEOUT_S", 0.1)
    monkeypatch.setattr(websocket, "PING_S", 0.05)

    async def scenario(site):
        with contextlib.suppress(ConnectionResetError):
            await site.ask(sent)

    run(scenario)


@pytest.mark.slow
def test_deadlines_spare_responsive_clients(run, monkeypatch):
    monkeypatch.setattr(asgi, "REQUEST_TIMEOUT_S", 1.0)
    monkeypatch.setattr(websocket, "PING_S", 1.0)

    async def scenario(site):
        async with site.connect() as socket:
            site.proceed.clear()
            reader = await site.send(head("GET /", CLOSE))
            await asyncio.sleep(2.2)
            site.proceed.set()
            assert (await reader.read()).endswith(b"page")
            await (await socket.ping())

    run(scenario)


def test_stop_lets_a_request_finish(run):
    async def scenario(site):
        async with site.connect() as socket:
            site.proceed.clear()
            reader = await site.send(head("GET /"))
            await site.entered.wait()
            stopping = asyncio.create_task(site.server.stop())
            await socket.wait_closed()
            assert socket.close_code == 1012
        site.proceed.set()
        assert (await reader.read()).endswith(b"page")
        await stopping

    run(scenario)


def test_stop_aborts_a_request_that_hangs(run, monkeypatch):
    monkeypatch.setattr("keepstep.controller.api.server._STOP_TIMEOUT_S", 0.05)

    async def scenario(site):
        site.proceed.clear()
        reader = await site.send(head("GET /"))
        await site.entered.wait()
        await site.server.stop()
        assert await reader.read() == b""

    run(scenario)


def test_application_receives_messages_until_the_close(run):
    async def scenario(site):
        async with site.connect() as socket:
            for sent, echoed in (("", ""), (b"", b""), (["ä", "ö"], "äö"), (LARGE, LARGE)):
                await socket.send(sent)
                assert await socket.recv() == echoed
            await socket.close(4001, "leaving")
        assert await site.ended.get() == (4001, "leaving")

    run(scenario)


@pytest.mark.slow
def test_busy_application_blocks_the_sender(run):
    async def scenario(site):
        async def send_all():
            for _ in range(8):
                await socket.send(LARGE)

        site.proceed.clear()
        async with site.connect() as socket:
            sending = asyncio.create_task(send_all())
            await asyncio.wait([sending], timeout=1)
            assert not sending.done()
            site.proceed.set()
            for _ in range(8):
                assert await socket.recv() == LARGE
            await sending

    run(scenario)


@pytest.mark.parametrize(
    ("frame", "code"),
    [
        pytest.param(b"\x81\x81\0\0\0\0\xff", 1007, id="not UTF-8"),
        pytest.param(b"\x82\x00", 1002, id="not masked"),
        pytest.param(b"\x82\xff" + (MAX_FRAME_BYTES + 1).to_bytes(8) + bytes(4), 1009, id="too large"),
    ],
)
def test_invalid_frame_closes_the_socket(run, frame, code):
    async def scenario(site):
        async with site.connect() as socket:
            socket.transport.write(frame)
            with pytest.raises(ConnectionClosed) as closed:
                await socket.recv()
        assert closed.value.rcvd.code == code
        assert (await site.ended.get())[0] == code

    run(scenario)


def test_socket_on_an_unknown_path_is_rejected(run):
    async def scenario(site):
        with pytest.raises(InvalidHandshake, match="403"):
            await site.connect("/no")

    run(scenario)


def test_open_metrics_exempt_only_local_requests_for_metrics(run):
    async def scenario(site):
        assert b" 200 " in await site.ask(head("GET /metrics", CLOSE))
        assert b" 401 " in await site.ask(head("GET /metrics", CLOSE, "X-Forwarded-For: 192.0.2.1"))
        assert b" 401 " in await site.ask(b"GET / HTTP/1.0\r\nHost: x/metrics?\r\n\r\n")

    run(scenario, wrap=lambda app: RequireToken(app, "token", open_metrics=True))


def test_application_learns_the_address_at_which_an_agent_has_reached_it(run):
    addresses = []

    def recording(app):
        async def record(scope, receive, send):
            addresses.append(scope["server"])
            await app(scope, receive, send)

        return record

    async def scenario(site):
        async with site.connect():
            assert addresses == [site.address]

    run(scenario, wrap=recording)


@pytest.mark.parametrize("size", [60_000, 1_000_000], ids=["below asyncio's buffer limit", "above it"])
@pytest.mark.parametrize("headers", [(), (CLOSE,)], ids=["keep-alive", "close"])
@pytest.mark.slow
def test_client_that_pauses_gets_the_whole_response(run, monkeypatch, size, headers):
    monkeypatch.setattr(stream, "CLOSE_TIMEOUT_S", 0.05)

    async def scenario(site):
        site.listener.setsockopt(sockets.SOL_SOCKET, sockets.SO_SNDBUF, 4096)
        with await asyncio.to_thread(site.dial) as sock, sock.makefile("rb") as response:
            sock.sendall(head("GET /", "Content-Length: 0"))
            await site.entered.wait()
            sock.sendall(head(f"GET /bytes/{size}", *headers))
            monkeypatch.setattr(asgi, "REQUEST_TIMEOUT_S", 0.05)
            await asyncio.sleep(0.4)
            assert (await asyncio.to_thread(response.read)).endswith(b"\r\n" + bytes(size))

    run(scenario)


@pytest.mark.parametrize(
    ("start", "repeated"),
    [
        pytest.param(head("POST /", "Transfer-Encoding: chunked"), b"1\r\nx\r\n", id="chunks"),
        pytest.param(head("POST /", f"Content-Length: {1 << 40}"), b"x", id="body"),
        pytest.param(b"", head("GET /"), id="pipelined"),
    ],
)
@pytest.mark.slow
def test_no_more_than_the_limit_is_read_without_a_token(run, monkeypatch, start, repeated):
    monkeypatch.setattr(stream, "LINGER_S", 0.2)
    sizes = []
    buffer_updated = stream.ClientStream.buffer_updated
    monkeypatch.setattr(
        stream.ClientStream,
        "buffer_updated",
        lambda self, size: (sizes.append(size), buffer_updated(self, size)),
    )

    def upload(site):
        with site.dial() as sock, pytest.raises((ConnectionError, ssl.SSLError)):  # noqa: PT012
            sock.sendall(start)
            for _ in range(1000):
                sock.sendall(repeated * (1 << 16))

    async def scenario(site):
        await asyncio.to_thread(upload, site)
        assert 0 < sum(sizes) <= 64 << 10

    run(scenario, wrap=lambda app: RequireToken(app, "token", open_metrics=False))


def test_rejected_upload_gets_its_response_without_being_read(run, monkeypatch):
    monkeypatch.setattr(stream, "LINGER_S", 600.0)

    async def scenario(site):
        answer = await site.ask(head("POST /", "Content-Length: 100000") + bytes(1000))
        assert answer.startswith(b"HTTP/1.1 401")
        assert [connection.stream.is_lingering for connection in site.server.unauthenticated] == [True]

    run(scenario, wrap=lambda app: RequireToken(app, "token", open_metrics=False))


@contextlib.contextmanager
def no_rounds(monkeypatch, work_budget):
    """Give no turns until the block ends, and treat the budget as exhausted."""
    monkeypatch.setattr(budget, "EXHAUSTED_S", 600.0)
    monkeypatch.setattr(work_budget, "_pause_ends_s", budget.time.monotonic())
    with monkeypatch.context() as patch:
        patch.setattr(work_budget, "_schedule_round", lambda: None)
        yield
    work_budget._schedule_round()


def test_waiting_request_is_dropped_if_its_client_has_left(run, monkeypatch):
    async def scenario(site):
        shared = site.server._connections
        with no_rounds(monkeypatch, shared.request_budget):
            await site.send(head("GET /metrics"))
            staying = await site.send(head("GET /", CLOSE))
            await wait_until_async(lambda: len(shared.admitted) == 2)
            site.writers[0].transport.abort()
            await asyncio.sleep(0)
        assert (await staying.read()).endswith(b"page")
        await wait_until_async(lambda: not shared.all)
        assert site.paths == ["/"]

    run(scenario)


def test_client_that_has_only_stopped_sending_is_answered(run):
    def ask(site):
        with site.dial() as sock, sock.makefile("rb") as response:
            sock.sendall(head("GET /", CLOSE))
            sockets.socket.shutdown(sock, sockets.SHUT_WR)  # below TLS
            return response.read()

    async def scenario(site):
        assert (await asyncio.to_thread(ask, site)).endswith(b"page")

    run(scenario)


def test_agent_needs_no_turn_once_it_has_joined(run, monkeypatch):
    async def scenario(site):
        shared = site.server._connections
        with no_rounds(monkeypatch, shared.request_budget):
            assert b" 404 " in await site.ask(head(f"GET {asgi.JOIN_PATH}", CLOSE))
            async with site.connect() as socket:
                await wait_until_async(lambda: not shared.unauthenticated)
                with no_rounds(monkeypatch, shared.connection_budget):
                    await socket.send(bytes(100_000))
                    assert await socket.recv() == bytes(100_000)

    run(scenario)


def test_handshake_waits_for_a_turn(run, monkeypatch):
    async def scenario(site):
        shared = site.server._connections
        with no_rounds(monkeypatch, shared.connection_budget):
            connecting = asyncio.ensure_future(site.connect())
            assert not (await asyncio.wait([connecting], timeout=0.1))[0]
            assert not shared.all
        await (await connecting).close()

    run(scenario)


def test_agent_gives_its_time_back(run, monkeypatch):
    async def scenario(site):
        costs_s = []
        monkeypatch.setattr(site.server._connections.connection_budget, "charge", costs_s.append)
        async with site.connect():
            await wait_until_async(lambda: -asgi.JOIN_COST_S in costs_s)

    run(scenario)


def test_hosts_and_joining_agents_have_their_own_queues(run, tls):
    async def scenario(site):
        for source, line in (
            ("127.0.0.1", b"GET / "),
            ("127.0.0.2", b"GET / "),
            ("127.0.0.2", b"GET /agent "),
        ):
            await site.send(line, source)
        await wait_until_async(lambda: len(site.server.unauthenticated) == 3)
        keys = {connection.stream.queue_key for connection in site.server.unauthenticated}
        assert len(keys) == (2 if tls else 3)

    run(scenario)
