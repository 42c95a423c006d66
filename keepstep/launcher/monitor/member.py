"""`keepstep monitor --join`: runs this host's prober for a collector, and reconnects when that restarts."""

from __future__ import annotations

import asyncio
import random
import secrets
from typing import TYPE_CHECKING

from websockets.exceptions import ConnectionClosed, WebSocketException

from keepstep.agent.control.client import challenge_of, connect_directly
from keepstep.client.connect import NotReachable, probe_controller
from keepstep.config.addresses import Endpoint
from keepstep.config.monitor import ProberOptions
from keepstep.errors import KeepstepError, UsageError, WireError, in_short
from keepstep.launcher.monitor.lifetime import LogLine, run_until_stopped
from keepstep.launcher.monitor.prober import make_prober
from keepstep.launcher.monitor.protocol import (
    CLOSE_LEAVING,
    JOB_NAME,
    MAX_MESSAGE_BYTES,
    PATH,
    MonitorHello,
    pack,
    unpack,
)
from keepstep.monitor.network.probing.process import ProberProcess
from keepstep.wire.transport.auth import MONITORED_HOST, prove

if TYPE_CHECKING:
    from websockets.asyncio.client import ClientConnection

FIRST_BACKOFF_S, MAX_BACKOFF_S = 0.2, 5.0
ADMISSION_TIMEOUT_S = 30.0
PING_S = 10.0


def run_member(options: ProberOptions, collector: Endpoint) -> None:
    """Probe until stopped. Raises UsageError if the collector rejects this host."""
    run_until_stopped(lambda log_line: MonitoredHost(options, collector, log_line).run())


class MonitoredHost:
    """A host's connection to the collector."""

    def __init__(self, options: ProberOptions, collector: Endpoint, log_line: LogLine) -> None:
        assert options.trust.token is not None
        self._options, self._collector, self._log_line = options, collector, log_line
        self._token = options.trust.token
        self._session = secrets.token_hex(16)
        self._backoff_s = FIRST_BACKOFF_S
        self._last_problem = ""

    async def run(self) -> None:
        address = await self._first_contact()
        prober = make_prober(self._options, address, self._token, self._log_line)
        try:
            while True:
                try:
                    await self._serve(prober)
                except ConnectionClosed:
                    await self._back_off("the connection was lost")
                except ConnectionRefusedError:
                    await self._back_off("Connection refused")
                except (OSError, WebSocketException, WireError) as error:
                    await self._back_off(in_short(error) or "no response")
        finally:
            await prober.close()

    async def _first_contact(self) -> str:
        """Wait for the collector, and return this host's address on the route to it."""
        while True:
            try:
                info = await asyncio.to_thread(
                    probe_controller, self._collector, self._token, self._options.trust.tls
                )
            except NotReachable as error:
                await self._back_off(str(error))
                continue
            if info.job != JOB_NAME:
                raise UsageError(
                    f"{self._collector} is the controller of the job {info.job}: join a `keepstep monitor`, "
                    "or start that job with --net-monitor"
                )
            return info.local_address

    async def _back_off(self, problem: str) -> None:
        if problem != self._last_problem:
            self._log_line(f"waiting for the collector at {self._collector}: {problem}", "warning")
        self._last_problem = problem
        await asyncio.sleep(self._backoff_s * random.uniform(0.5, 1.0))
        self._backoff_s = min(2 * self._backoff_s, MAX_BACKOFF_S)

    async def _serve(self, prober: ProberProcess) -> None:
        tls = self._options.trust.tls
        async with connect_directly(
            f"{'ws' if tls is None else 'wss'}://{self._collector}{PATH}",
            compression=None,
            max_size=MAX_MESSAGE_BYTES,
            ping_interval=PING_S,
            ping_timeout=2 * PING_S,
            close_timeout=1,
            ssl=None if tls is None else tls.client(by_name=self._collector.named),
        ) as socket:
            try:
                await self._enrol(socket)
                async for request in socket:
                    await socket.send(await _answer(request, prober))
            except asyncio.CancelledError:
                await socket.close(CLOSE_LEAVING)
                raise
        raise ConnectionResetError("it closed the connection")

    async def _enrol(self, socket: ClientConnection) -> None:
        proof = prove(self._token, challenge_of(socket), MONITORED_HOST)
        await socket.send(MonitorHello(proof=proof, host=self._options.host, session=self._session).encode())
        async with asyncio.timeout(ADMISSION_TIMEOUT_S):
            # A first plan may overtake the admission. The collector sends another in the next window.
            while not isinstance(rejection := await socket.recv(), str):
                pass
        if rejection:
            raise UsageError(f"the collector at {self._collector} rejected this host: {rejection}")
        self._backoff_s, self._last_problem = FIRST_BACKOFF_S, ""
        self._log_line(f"joined the collector at {self._collector} as {self._options.host}", "info")


async def _answer(request: object, prober: ProberProcess) -> bytes:
    number, plan, _ = unpack(request)
    try:
        return pack(number, await prober.exchange(plan) if plan else b"")
    except (KeepstepError, OSError) as error:
        return pack(number, in_short(error).encode(errors="replace"), failed=True)
