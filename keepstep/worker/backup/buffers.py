"""A worker's access to the copies of data loaders' buffers, which agents hold beside their mirrors.

A copy is too large for a state record, and changes too seldom. The record only lists it. A copy is named by its
SHA-256, so the record's signature vouches for it wherever it is read from.
"""

from __future__ import annotations

import contextlib
import hashlib
import mmap
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from keepstep import clock
from keepstep.errors import KeepstepError
from keepstep.wire.mirrors import BufferGet, BufferKeep, BufferPut, BufferReply
from keepstep.wire.transport.bulk import BulkConnection
from keepstep.worker.process.connections.peer_client import PeerDirectory, PeerRoute

PIECE_BYTES = 16 << 20  # each piece must win the GIL back from the training thread
STALL_TIMEOUT_S = 10.0  # without progress
AVOID_S = 60.0  # a rank has a copy for each loader worker, and must not wait for a dead node each time
_FAILURES = (OSError, ValueError, KeepstepError)


@dataclass(frozen=True, slots=True)
class BufferCopy:
    """One copy, and where it was last known to be.

    Attributes:
        name: The SHA-256 of its bytes.
        holders: The agents that have it.
        file: Its path in the checkpoint from which the job has resumed, or "".
        is_lasting: Whether a warm-up needs it, for an earlier phase of the script.
    """

    name: str
    size_bytes: int
    holders: tuple[PeerRoute, ...] = ()
    file: str = ""
    is_lasting: bool = False

    def to_stored(self) -> list[Any]:
        """Return the fields as JSON values."""
        holders = [[route.node, route.address] for route in self.holders]
        return [self.name, self.size_bytes, holders, self.file, self.is_lasting]

    @classmethod
    def from_stored(cls, stored: Sequence[Any]) -> BufferCopy:
        """Decode a result of `to_stored`."""
        name, size_bytes, holders, file, is_lasting = stored
        return cls(name, size_bytes, tuple(PeerRoute(*route) for route in holders), file, is_lasting)


class BufferCopyError(KeepstepError):
    """No agent has taken a copy. The message says why."""


class BufferClient:
    """Stores and fetches the copies of any rank. Its methods block, and are thread-safe."""

    def __init__(self, directory: PeerDirectory) -> None:
        self._directory = directory
        self._avoided_until_s: dict[PeerRoute, float] = {}

    def put(self, rank: int, size_bytes: int, read_into: Callable[[memoryview], None]) -> BufferCopy:
        """Store a copy with this node's agent and on a backup node. `read_into` gives its bytes, piece by piece.

        Raises:
            BufferCopyError: If neither has stored it.
            OSError: From `read_into`.
        """
        connections: dict[PeerRoute, BulkConnection] = {}
        reasons = []

        def send_to_all(send: Callable[[BulkConnection], object]) -> None:
            for route, connection in list(connections.items()):
                try:
                    send(connection)
                except _FAILURES as error:
                    reasons.append(f"{route.node}: {error}")
                    del connections[route]
            if not connections:
                raise BufferCopyError("; ".join(reasons) or "no agent is known")

        with contextlib.ExitStack() as stack:
            own = self._directory.own_route
            for candidates in ([own] if own else [], self._directory.backups):
                for route in candidates:
                    try:
                        request = BufferPut(rank=rank, size_bytes=size_bytes)
                        connections[route], _ = stack.enter_context(self._request(route, request))
                        break
                    except _FAILURES as error:
                        reasons.append(f"{route.node}: {error}")
            send_to_all(lambda connection: None)
            digest = hashlib.sha256()
            scratch = memoryview(bytearray(min(size_bytes, PIECE_BYTES)))
            for start in range(0, size_bytes, PIECE_BYTES):
                piece = scratch[: size_bytes - start]
                read_into(piece)
                digest.update(piece)
                send_to_all(lambda connection: connection.send(piece))  # noqa: B023
            send_to_all(lambda connection: connection.send_frame(digest.hexdigest().encode()))
            send_to_all(_receive_reply)
        return BufferCopy(digest.hexdigest(), size_bytes, tuple(connections))

    def keep(self, route: PeerRoute, rank: int, names: Collection[str]) -> Collection[str] | None:
        """Delete the rank's other copies on a node. Returns the names that it has, or None if that is unknown."""
        if self._directory.has_lost(route):
            return ()
        try:
            with self._request(route, BufferKeep(rank=rank, names=tuple(names))) as (_, reply):
                return reply.names
        except _FAILURES:
            return None

    def fetch(self, rank: int, copy: BufferCopy) -> memoryview | None:
        """Return a copy's verified bytes, or None if they are nowhere to be had."""
        own = self._directory.own_route
        holders = sorted(copy.holders, key=lambda route: route != own)
        sources: list[PeerRoute | str] = [route for route in holders if not self._directory.has_lost(route)]
        for source in [*sources, copy.file] if copy.file else sources:
            with contextlib.suppress(*_FAILURES):
                data = memoryview(mmap.mmap(-1, copy.size_bytes, mmap.MAP_PRIVATE))
                if isinstance(source, str):
                    with open(source, "rb") as file:
                        file.readinto(data)
                else:
                    with self._request(source, BufferGet(rank=rank, name=copy.name)) as (connection, _):
                        connection.receive_into(data)
                if hashlib.sha256(data).hexdigest() == copy.name:
                    return data
        return None

    @contextlib.contextmanager
    def _request(self, route: PeerRoute, request: object) -> Iterator[tuple[BulkConnection, BufferReply]]:
        if clock.running_s() < self._avoided_until_s.get(route, 0.0):
            raise BufferCopyError("it has lately not answered")
        with contextlib.closing(BulkConnection()) as connection:
            try:
                self._directory.dial_mirror_at(route, connection.attach)
            except _FAILURES:
                self._avoided_until_s[route] = clock.running_s() + AVOID_S
                raise
            connection.set_timeout(STALL_TIMEOUT_S)
            connection.send_message(request)
            yield connection, _receive_reply(connection)


def _receive_reply(connection: BulkConnection) -> BufferReply:
    reply = connection.receive_message(BufferReply)
    if reply.error:
        raise BufferCopyError(reply.error)
    return reply
