"""Clients that load a local controller's API: `python client_loads.py LOAD PORT RUN_DIR`.

They connect only to loopback, and stop after `MAX_DURATION_S` unless they are killed earlier.
"""

from __future__ import annotations

import contextlib
import socket
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

MAX_DURATION_S = 60.0
RETRY_S = 0.2


def _get(path: str, token: str) -> bytes:
    return f"GET {path} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {token}\r\n\r\n".encode()


def hang_up(sock: socket.socket, token: str) -> None:
    """Ask for the metrics, and give up after 2 ms."""
    sock.sendall(_get("/metrics", token))
    time.sleep(0.002)


def upload(sock: socket.socket, _: str) -> None:
    """Send an endless body in chunks of 40 bytes, without a token."""
    sock.sendall(b"POST /api/signals HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
    while True:
        sock.sendall((b"28\r\n" + b"x" * 39 + b"\n\r\n") * 5000)


def pipeline(sock: socket.socket, token: str) -> None:
    """Send 400 requests at once, and read the responses."""
    paths = ("/metrics", "/api/status", "/api/health", "/api/nodes/node0/logs")
    sock.sendall(b"".join(_get(path, token) for path in paths) * 100 + b"GET / HTTP/1.0\r\n\r\n")
    while sock.recv(1 << 20):
        pass


def ping(sock: socket.socket, _: str) -> None:
    """Open an agent's WebSocket without a token, and send pings."""
    sock.sendall(
        b"GET /agent HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    )
    sock.recv(4096)
    sock.sendall(b"\x89\x80\0\0\0\0" * 11_000)
    while sock.recv(1 << 20):
        pass


class Load(NamedTuple):
    """Each of the `clients` connects, calls `use` with the read-only token, and starts again."""

    clients: int
    use: Callable[[socket.socket, str], None]


LOADS = {
    "hangups": Load(16, hang_up),
    "uploads": Load(8, upload),
    "pipelines": Load(64, pipeline),
    "pings": Load(16, ping),
}


def _repeat(load: Load, port: int, token: str) -> None:
    while True:
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)) as sock:
            load.use(sock, token)
            continue
        time.sleep(RETRY_S)


def main(name: str, port: int, run_dir: Path) -> None:
    token = (run_dir / "token.read").read_text().strip()
    for _ in range(LOADS[name].clients):
        threading.Thread(target=_repeat, args=(LOADS[name], port, token), daemon=True).start()
    time.sleep(MAX_DURATION_S)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3]))
