"""Admits hosts to the standalone collector, and carries its plans to them."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections.abc import Callable

from starlette.websockets import WebSocket, WebSocketDisconnect

from keepstep.controller.agents.connection import ON_AUTHENTICATED, accept_with_challenge
from keepstep.errors import KeepstepError, WireError
from keepstep.launcher.monitor.protocol import CLOSE_LEAVING, VERSION, MonitorHello, pack, unpack
from keepstep.wire.transport.auth import MONITORED_HOST, proven_access

HELLO_TIMEOUT_S = 10.0
LIVENESS_TIMEOUT_S = 10.0
# A host that disappears without leaving is listed as silent for this long.
REMEMBER_LOST_S = 3600.0
MAX_HOSTS = 4096

# Starlette raises RuntimeError for a WebSocket that is already closed.
_DISCONNECTED = (WebSocketDisconnect, RuntimeError, OSError)


class _Connection:
    """An admitted host's WebSocket, and the requests that await its answer."""

    def __init__(self, socket: WebSocket, session: str) -> None:
        self.session = session
        self.address = "an unknown address" if socket.client is None else socket.client.host
        self.socket = socket
        self._numbers = itertools.count()
        self._waiting: dict[int, asyncio.Future[tuple[bytes, bool]]] = {}

    async def ask(self, payload: bytes) -> bytes:
        """Send a request and return the answer. Raises KeepstepError."""
        number = next(self._numbers)
        self._waiting[number] = future = asyncio.get_running_loop().create_future()
        try:
            await self.socket.send_bytes(pack(number, payload))
            answer, failed = await future
        except _DISCONNECTED:
            raise KeepstepError("not connected") from None
        finally:
            del self._waiting[number]
        if failed:
            raise KeepstepError(answer.decode(errors="replace"))
        return answer

    async def is_alive(self) -> bool:
        try:
            await asyncio.wait_for(self.ask(b""), LIVENESS_TIMEOUT_S)
        except (KeepstepError, TimeoutError):
            return False
        return True

    async def receive(self) -> bool:
        """Deliver answers until the host disconnects. Return whether it left on purpose. Raises WireError."""
        try:
            while (message := await self.socket.receive())["type"] == "websocket.receive":
                number, payload, failed = unpack(message.get("bytes"))
                if (future := self._waiting.get(number)) is not None and not future.done():
                    future.set_result((payload, failed))
            return bool(message.get("code") == CLOSE_LEAVING)
        finally:
            for future in self._waiting.values():
                if not future.done():
                    future.set_result((b"not connected", True))


class Enrolment:
    """The hosts that have joined the collector, whose own host is `own_host`."""

    def __init__(self, token: str, own_host: str, log_line: Callable[[str, str], None]) -> None:
        self._token, self._own_host, self._log_line = token, own_host, log_line
        self._connections: dict[str, _Connection] = {}
        self._lost_s: dict[str, float] = {}
        self.stopping = False

    def hosts(self) -> list[str]:
        """Return the collector's host, the connected hosts and the recently lost ones."""
        oldest_s = time.monotonic() - REMEMBER_LOST_S
        recent = [(host, at_s) for host, at_s in self._lost_s.items() if at_s > oldest_s]
        self._lost_s = dict(recent[-MAX_HOSTS:])
        return [self._own_host, *self._connections, *self._lost_s]

    async def exchange(self, host: str, plan: bytes) -> bytes:
        """Send a plan to a joined host and return its report. Raises KeepstepError."""
        if host not in self._connections:
            raise KeepstepError("not connected")
        return await self._connections[host].ask(plan)

    async def serve(self, socket: WebSocket) -> None:
        """Serve one WebSocket until it closes."""
        with contextlib.suppress(*_DISCONNECTED):
            challenge = await accept_with_challenge(socket)
            try:
                message = await asyncio.wait_for(socket.receive(), HELLO_TIMEOUT_S)
                hello = MonitorHello.decode(message.get("text") or "")
                await self._admit(hello, challenge)
            except WireError as error:
                await socket.send_text(str(error))
            except TimeoutError:
                pass
            else:
                socket.scope["state"][ON_AUTHENTICATED]()
                await self._serve_host(hello.host, _Connection(socket, hello.session))
            await socket.close()

    async def _admit(self, hello: MonitorHello, challenge: str) -> None:
        """Raise WireError with the reason if the host may not join."""
        access = proven_access(hello.proof, self._token, challenge, MONITORED_HOST)
        if access == "read":
            raise WireError("this token is read-only: joining needs the full token")
        if access is None:
            raise WireError("wrong token: check that every host uses the same token file")
        if hello.version != VERSION:
            raise WireError(
                f"it uses monitor protocol {VERSION} and this host {hello.version}: install the same "
                "version of Keepstep on both"
            )
        rename = "give each host its own name with --node NAME"
        if hello.host == self._own_host:
            raise WireError(f"the name {hello.host} is in use by the collector itself: {rename}")
        # After a reboot, the previous connection may still look open.
        while (other := self._connections.get(hello.host)) is not None and other.session != hello.session:
            if await other.is_alive():
                raise WireError(f"the name {hello.host} is in use by the host at {other.address}: {rename}")
            if self._connections.get(hello.host) is other:
                break
        if hello.host not in self._connections and len(self._connections) + 1 >= MAX_HOSTS:
            raise WireError(f"it has reached its limit of {MAX_HOSTS} hosts: start a second collector")

    async def _serve_host(self, host: str, connection: _Connection) -> None:
        replaced, left, reason = self._connections.get(host), False, "lost its connection"
        self._connections[host] = connection
        self._lost_s.pop(host, None)
        self._log_line(f"host {host} joined from {connection.address}", "info")
        try:
            await connection.socket.send_text("")
            if replaced is not None:
                with contextlib.suppress(*_DISCONNECTED):
                    await asyncio.wait_for(replaced.socket.close(), 1.0)
            left = await connection.receive()
        except WireError as error:
            reason = f"was disconnected: {error}"
        finally:
            if self._connections.get(host) is connection:
                del self._connections[host]
                if left:
                    self._log_line(f"host {host} left", "info")
                elif not self.stopping:
                    self._lost_s[host] = time.monotonic()
                    self._log_line(f"host {host} {reason}", "warning")
