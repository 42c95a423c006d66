"""Measures latency and bandwidth between two nodes.

The controller asks one agent to listen ("link.listen", with a one-time secret as the token) and another to send
("link.send"). Each side times out within seconds on its own. The listener uses an ephemeral port, like the
ranks' process groups. If the job uses TLS, so does the measurement, which then reflects the speed of a state
transfer.
"""

from __future__ import annotations

import asyncio
import json
import struct
import threading
import time
from collections.abc import Mapping
from typing import Any

from keepstep.agent.rpc import RpcHandlers
from keepstep.errors import UsageError
from keepstep.wire.messages import PROTOCOL_VERSION, PeerHello
from keepstep.wire.transport.address import format_address, parse_address
from keepstep.wire.transport.bulk import BulkConnection
from keepstep.wire.transport.dial import dial
from keepstep.wire.transport.listener import ThreadedListener
from keepstep.wire.transport.tls import TlsFiles

CONNECT_TIMEOUT_S = 3.0
LISTEN_TIMEOUT_S = 8.0
MAX_BYTES = 64 << 20
MAX_SECONDS = 5.0
MAX_LISTENERS = 4
MAX_CONNECTIONS = 4  # per listener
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
        self._tasks: set[asyncio.Task[None]] = set()

    def answer(self, rpc_handlers: RpcHandlers) -> None:
        """Register the RPC handlers."""
        rpc_handlers.add("link.listen", self._listen)
        rpc_handlers.add("link.send", self._send)
        rpc_handlers.add("clock", self._clock)

    async def _clock(self, params: Mapping[str, Any]) -> bytes:
        return json.dumps({"ns": time.time_ns()}).encode()

    async def _listen(self, params: Mapping[str, Any]) -> bytes:
        secret = bytes.fromhex(params["secret"])
        if len(secret) != SECRET_BYTES:
            raise UsageError(f"the secret has {len(secret)} bytes, not {SECRET_BYTES}")
        if len(self._tasks) >= MAX_LISTENERS:
            raise UsageError("this node is already being measured")
        measured = threading.Event()

        def serve(connection: BulkConnection, hello: PeerHello) -> None:
            _receive(connection)
            measured.set()

        def close_when_measured() -> None:
            measured.wait(max(0.0, until_s - time.monotonic()))
            listener.close(CONNECT_TIMEOUT_S)

        until_s = time.monotonic() + LISTEN_TIMEOUT_S
        listener = ThreadedListener(
            self._advertise,
            secret.hex(),
            "bandwidth",
            serve,
            tls=None if self._tls is None else self._tls.server(),
            hello_timeout_s=CONNECT_TIMEOUT_S,
            max_connections=MAX_CONNECTIONS,
        )
        task = asyncio.create_task(asyncio.to_thread(close_when_measured))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return json.dumps({"host": self._advertise, "port": parse_address(listener.address)[1]}).encode()

    async def _send(self, params: Mapping[str, Any]) -> bytes:
        count = min(int(params["bytes"]), MAX_BYTES)
        seconds = min(float(params["seconds"]), MAX_SECONDS)
        address = format_address(str(params["host"]), int(params["port"]))
        secret = bytes.fromhex(params["secret"]).hex()
        return json.dumps(await asyncio.to_thread(_send, address, secret, count, seconds, self._tls)).encode()


def _receive(connection: BulkConnection) -> None:
    """Echo the pings, then count the bytes up to the last one and send the count."""
    buffer = memoryview(bytearray(1 << 20))
    for _ in range(PINGS):
        connection.receive_into(buffer[:1])
        connection.send(buffer[:1])
    count = 0
    while length := connection.socket.recv_into(buffer):
        count += length
        if buffer[length - 1]:
            break
    connection.send(_COUNT.pack(count))


def _send(
    address: str, secret: str, max_bytes: int, seconds: float, tls: TlsFiles | None
) -> dict[str, float]:
    """Measure the fastest of PINGS full round trips, then the throughput until the last byte is confirmed."""
    hello = PeerHello(version=PROTOCOL_VERSION, node="", to=address, role="bandwidth")
    connection, reply = BulkConnection(), memoryview(bytearray(_COUNT.size))
    with dial(
        hello, secret, None if tls is None else tls.client(), connection.attach, CONNECT_TIMEOUT_S
    ) as sock:
        sock.settimeout(seconds + CONNECT_TIMEOUT_S)
        latency_s = seconds
        for _ in range(PINGS):
            sent_s = time.perf_counter()
            sock.sendall(b".")
            connection.receive_into(reply[:1])
            latency_s = min(latency_s, time.perf_counter() - sent_s)
        started_s, count = time.perf_counter(), 0
        while count < max_bytes and time.perf_counter() - started_s < seconds:
            sock.sendall(_CHUNK[: max_bytes - count])
            count += min(len(_CHUNK), max_bytes - count)
        sock.sendall(_LAST)
        connection.receive_into(reply)
        took_s = time.perf_counter() - started_s
    (arrived,) = _COUNT.unpack(reply)
    if arrived != count + len(_LAST):
        raise UsageError(f"sent {count + len(_LAST)} bytes but {arrived} arrived")
    return {"bytes": count, "seconds": took_s, "latency_s": latency_s}
