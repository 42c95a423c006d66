"""Requests and reachability probes to other agents."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from keepstep import clock
from keepstep.errors import WireError
from keepstep.wire.codec import decode, encode
from keepstep.wire.messages import PROTOCOL_VERSION, Fenced, PeerHello
from keepstep.wire.transport.address import parse_address
from keepstep.wire.transport.framing import read_frame, write_frame
from keepstep.wire.transport.handshake import BANNER_BYTES, CallerHandshake

PROBE_ATTEMPTS, FINAL_WAIT_S = 3, 0.02
CALL_FAILURES = (OSError, TimeoutError, WireError, ValueError, asyncio.IncompleteReadError)


async def call(
    address: str,
    message: object,
    *,
    token: str,
    node: str,
    timeout_s: float,
    tls: ssl.SSLContext | None = None,
) -> Any:
    """Send `message` and return the reply. Raises one of CALL_FAILURES."""
    async with asyncio.timeout(timeout_s), connect(address, token=token, node=node, tls=tls) as ask:
        return await ask(message)


@contextlib.asynccontextmanager
async def connect(
    address: str, *, token: str, node: str, tls: ssl.SSLContext | None
) -> AsyncIterator[Callable[[object], Awaitable[Any]]]:
    """Yield a function that sends a message and returns the reply.

    The caller sets the deadline. Raises one of CALL_FAILURES.
    """
    host, port = parse_address(address)
    reader, writer = await asyncio.open_connection(host, port, ssl=tls)

    async def ask(message: object) -> Any:
        await write_frame(writer, encode(message))
        if (reply := await read_frame(reader)) is None:
            raise WireError("the peer closed the connection without a reply")
        return decode(reply)

    try:
        hello = PeerHello(version=PROTOCOL_VERSION, node=node, to=address, role="agent")
        handshake = CallerHandshake(token, await reader.readexactly(BANNER_BYTES), hello)
        await write_frame(writer, handshake.greeting)
        if isinstance(welcome := handshake.verify(await read_frame(reader)), Fenced):
            raise WireError(welcome.reason)
        yield ask
    finally:
        # Closing a TLS connection in order would wait 30 s for a silent peer, even after the deadline.
        writer.transport.abort()
        with contextlib.suppress(OSError):
            await writer.wait_closed()


async def probe(address: str, timeout_s: float) -> str:
    """Return "reached" (connected), "refused" (the host is up but no agent listens) or "silent".

    Makes several attempts, in case a packet is lost or the network recovers in the meantime.
    """
    try:
        host, port = parse_address(address)
    except ValueError:  # the address is unknown
        return "silent"
    until_s = clock.running_s() + timeout_s
    attempts = {
        asyncio.create_task(_try_connect(host, port, n * timeout_s / PROBE_ATTEMPTS))
        for n in range(PROBE_ATTEMPTS)
    }
    waiting = attempts
    try:
        while waiting:
            left_s = until_s - clock.running_s()
            # Wait briefly even after the deadline. If this process was paused, a reply may be pending.
            done, waiting = await asyncio.wait(
                waiting, timeout=max(left_s, FINAL_WAIT_S), return_when=asyncio.FIRST_COMPLETED
            )
            for answer in {attempt.result() for attempt in done} - {"silent"}:
                return answer
            if left_s <= 0:
                break
        return "silent"
    finally:
        for attempt in attempts:
            attempt.cancel()


async def _try_connect(host: str, port: int, after_s: float) -> str:
    await asyncio.sleep(after_s)
    try:
        _, writer = await asyncio.open_connection(host, port)
    except (ConnectionRefusedError, ConnectionResetError):
        return "refused"
    except OSError:  # no route or no response
        return "silent"
    writer.transport.abort()
    return "reached"
