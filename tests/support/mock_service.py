"""An HTTP server on loopback that records its requests."""

from __future__ import annotations

import contextlib
import http.server
import itertools
import ssl
import threading
from collections.abc import Callable, Iterator

from keepstep.wire.transport.tls import TlsFiles


class _Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def answer(self):
        self.server.requests.append(f"{self.command} {self.path}")
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if (route := self.server.routes.get(self.path.partition("?")[0])) is not None:
            self._answer_with(*route())
            return
        self.send_response_only(200)
        self.send_header("Content-Length", "2")
        self.send_header("ETag", "b" * 40)
        self.send_header("X-Repo-Commit", "a" * 40)  # as the Hugging Face Hub does
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(b"{}")

    def _answer_with(self, status, headers, body):
        self.send_response_only(status)
        is_chunked = headers.get("Transfer-Encoding") == "chunked"
        for name, value in (headers if is_chunked else {"Content-Length": len(body), **headers}).items():
            self.send_header(name, value)
        self.end_headers()
        with contextlib.suppress(OSError):  # the client need not read it
            self.wfile.write(b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body) if is_chunked else body)

    do_GET = do_HEAD = do_POST = do_PUT = answer  # noqa: N815


class MockService(http.server.ThreadingHTTPServer):
    """Answers every request with an empty JSON object, as a file with an ETag.

    Attributes:
        routes: By path, the functions that return another status, headers and body.
    """

    def __init__(self, tls: TlsFiles | None) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.requests: list[str] = []
        self.routes: dict[str, Callable[[], tuple[int, dict[str, str], bytes]]] = {}
        self.address = f"127.0.0.1:{self.server_port}"
        self.url = f"{'https' if tls else 'http'}://{self.address}"
        if tls is not None:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(tls.cert, tls.key)
            self.socket = context.wrap_socket(self.socket, server_side=True)

    def add_queue(self, path: str, headers: dict[str, str] | None = None, *, padding_bytes: int = 0) -> None:
        """Have `path` hand out the numbers from 1 on, followed by spaces."""
        numbers = itertools.count(1)
        self.routes[path] = lambda: (200, headers or {}, b"%d" % next(numbers) + b" " * padding_bytes)


@contextlib.contextmanager
def mock_service(tls: TlsFiles | None = None) -> Iterator[MockService]:
    with MockService(tls) as service:
        threading.Thread(target=service.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield service
        finally:
            service.shutdown()
