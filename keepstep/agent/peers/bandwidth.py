"""Measures latency and bandwidth between two nodes.

The controller asks one agent to listen ("link.listen", with a one-time secret) and another to send
("link.send"). Each side times out within seconds on its own. The listener uses an ephemeral port, like the
ranks' process groups. If the job uses TLS, so does the measurement, which then reflects the speed of a state
transfer.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import json
import socket
import struct
import time
from collections.abc import Mapping
from typing import Any

from keepstep.agent.control.rpc import RpcHandlers
from keepstep.errors import UsageError
from keepstep.wire.tls import TlsFiles

CONNECT_TIMEOUT_S = 3.0
LISTEN_TIMEOUT_S = 8.0
MAX_BYTES = 64 << 20
MAX_SECONDS = 5.0
MAX_LISTENERS = 4
PINGS = 16
SECRET_BYTES = 32
_CHUNK = bytes(1 << 18)
_LAST = b"."  # ends the zero bytes, since TLS has no half-close
_COUNT = struct.Struct("<Q")


class BandwidthService:
    """Serves one node's measurement RPCs. `advertise` is the address to listen on."""

    def __init__(self, advertise: str, tls: TlsFiles | None = None) -> None:
        self._advertise = advertise
        self._tls = tls
        self._open = 0
        self._tasks: set[asyncio.Task[None]] = set()

    def answer(self, rpc_handlers: RpcHandlers) -> None:
        """Register the RPC handlers."""
        rpc_handlers.add("link.listen", self._listen)
        rpc_handlers.add("link.send", self._send)
        rpc_handlers.add("clock", self._clock)

    async def _clock(self, about: Mapping[str, Any]) -> bytes:
        return json.dumps({"ns": time.time_ns()}).encode()

    async def _listen(self, about: Mapping[str, Any]) -> bytes:
        secret = bytes.fromhex(about["secret"])
        if len(secret) != SECRET_BYTES:
            raise UsageError(f"the secret has {len(secret)} bytes, not {SECRET_BYTES}")
        if self._open >= MAX_LISTENERS:
            raise UsageError("this node is already being measured")
        family = socket.AF_INET6 if ":" in self._advertise else socket.AF_INET
        listener = socket.socket(family, socket.SOCK_STREAM)
        try:
            listener.bind((self._advertise, 0))
            listener.listen(4)
        except OSError:
            listener.close()
            raise
        self._open += 1
        task = asyncio.create_task(self._serve(listener, secret))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return json.dumps({"host": self._advertise, "port": listener.getsockname()[1]}).encode()

    async def _serve(self, listener: socket.socket, secret: bytes) -> None:
        try:
            await asyncio.to_thread(
                _receive, listener, secret, time.monotonic() + LISTEN_TIMEOUT_S, self._tls
            )
        finally:
            self._open -= 1
            listener.close()

    async def _send(self, about: Mapping[str, Any]) -> bytes:
        count = min(int(about["bytes"]), MAX_BYTES)
        seconds = min(float(about["seconds"]), MAX_SECONDS)
        address, secret = (str(about["host"]), int(about["port"])), bytes.fromhex(about["secret"])
        return json.dumps(await asyncio.to_thread(_send, address, secret, count, seconds, self._tls)).encode()


def _receive(listener: socket.socket, secret: bytes, deadline_s: float, tls: TlsFiles | None) -> None:
    """Serve the first connection that presents the secret, and close all others."""
    context = None if tls is None else tls.server()
    while (left_s := deadline_s - time.monotonic()) > 0:
        listener.settimeout(left_s)
        with contextlib.suppress(OSError):
            plain, _ = listener.accept()
            plain.settimeout(max(0.1, min(CONNECT_TIMEOUT_S, deadline_s - time.monotonic())))
            with plain if context is None else context.wrap_socket(plain, server_side=True) as connection:
                if _serve_one(connection, secret, deadline_s):
                    return


def _serve_one(connection: socket.socket, secret: bytes, deadline_s: float) -> bool:
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if not hmac.compare_digest(_recv_exactly(connection, SECRET_BYTES), secret):
        return False
    for _ in range(PINGS):
        connection.sendall(_recv_exactly(connection, 1))
    count, buffer = 0, bytearray(1 << 20)
    while time.monotonic() < deadline_s and (length := connection.recv_into(buffer)):
        count += length
        if buffer[length - 1]:
            break
    connection.sendall(_COUNT.pack(count))
    return True


def _send(
    address: tuple[str, int], secret: bytes, max_bytes: int, seconds: float, tls: TlsFiles | None
) -> dict[str, float]:
    """Measure the fastest of PINGS full round trips, then the throughput until the last byte is confirmed."""
    plain = socket.create_connection(address, CONNECT_TIMEOUT_S)
    with plain if tls is None else tls.client().wrap_socket(plain) as connection:
        connection.settimeout(seconds + CONNECT_TIMEOUT_S)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.sendall(secret)
        latency_s = seconds
        for _ in range(PINGS):
            sent_s = time.perf_counter()
            connection.sendall(b".")
            _recv_exactly(connection, 1)
            latency_s = min(latency_s, time.perf_counter() - sent_s)
        started_s, count = time.perf_counter(), 0
        while count < max_bytes and time.perf_counter() - started_s < seconds:
            connection.sendall(_CHUNK[: max_bytes - count])
            count += min(len(_CHUNK), max_bytes - count)
        connection.sendall(_LAST)
        (arrived,) = _COUNT.unpack(_recv_exactly(connection, _COUNT.size))
        took_s = time.perf_counter() - started_s
        if arrived != count + len(_LAST):
            raise UsageError(f"sent {count + len(_LAST)} bytes but {arrived} arrived")
        return {"bytes": count, "seconds": took_s, "latency_s": latency_s}


def _recv_exactly(connection: socket.socket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        part = connection.recv(count - len(data))
        if not part:
            raise ConnectionError("the peer closed the connection")
        data += part
    return data
