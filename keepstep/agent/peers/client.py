"""Calling another node's agent: one connection, one question, one answer; or just: does it listen?

Every call has one deadline for all of it. It does not know what the questions mean.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
import time
from typing import Any

from keepstep.errors import WireError
from keepstep.wire import auth
from keepstep.wire.address import parse_address
from keepstep.wire.codec import decode, encode
from keepstep.wire.framing import read_frame, write_frame
from keepstep.wire.messages import PROTOCOL_VERSION, Fenced, PeerHello, PeerWelcome

KNOCKS, LAST_LOOK_S = 3, 0.02  # of a probe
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
    """The answer to `message`. Raises one of CALL_FAILURES."""
    async with asyncio.timeout(timeout_s):
        host, port = parse_address(address)
        reader, writer = await asyncio.open_connection(host, port, ssl=tls)
        try:
            banner = await reader.readexactly(auth.BANNER_BYTES)
            auth.check_banner(banner)
            hello = PeerHello(version=PROTOCOL_VERSION, node=node, to=address, role="agent")
            greeting = auth.greet(token, banner, encode(hello))
            await write_frame(writer, greeting)
            welcome = decode(auth.message_of(token, banner, greeting, await _frame(reader)))
            if isinstance(welcome, Fenced):
                raise WireError(welcome.reason)
            if not isinstance(welcome, PeerWelcome):
                raise WireError(f"{type(welcome).__name__} is no answer to a hello")
            await write_frame(writer, encode(message))
            return decode(await _frame(reader))
        finally:
            writer.close()
            with contextlib.suppress(OSError, TimeoutError):
                await writer.wait_closed()


async def probe(address: str, timeout_s: float) -> str:
    """ "reached" (its listener accepted), "refused" (the machine answers, no agent listens), or "silent".

    It knocks several times: a packet may be lost, and a network that is back meanwhile shall be found out.
    """
    try:
        host, port = parse_address(address)
    except ValueError:  # nobody knows where it listens
        return "silent"
    until_s = time.monotonic() + timeout_s
    knocks = {asyncio.create_task(_knock(host, port, n * timeout_s / KNOCKS)) for n in range(KNOCKS)}
    waiting = knocks
    try:
        while waiting:
            left_s = until_s - time.monotonic()
            # A last look when time is up: a process that stood still has yet to hear what was answered.
            done, waiting = await asyncio.wait(
                waiting, timeout=max(left_s, LAST_LOOK_S), return_when=asyncio.FIRST_COMPLETED
            )
            for answer in {knock.result() for knock in done} - {"silent"}:
                return answer
            if left_s <= 0:
                break
        return "silent"
    finally:
        for knock in knocks:
            knock.cancel()


async def _knock(host: str, port: int, after_s: float) -> str:
    await asyncio.sleep(after_s)
    try:
        _, writer = await asyncio.open_connection(host, port)
    except (ConnectionRefusedError, ConnectionResetError):
        return "refused"
    except OSError:  # no route, or no answer
        return "silent"
    writer.transport.abort()
    return "reached"


async def _frame(reader: asyncio.StreamReader) -> bytes:
    data = await read_frame(reader)
    if data is None:
        raise WireError("the peer closed the connection: does it have this job's token?")
    return data
