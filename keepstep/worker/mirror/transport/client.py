"""A worker's access to the mirrors in agents' memory: write one in the background, find one, and read it.

A mirror is an ordered key-value store per agent and rank. It outlives its writer, so a successor that opens the
same node continues it. Entries are opaque here.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import socket
import threading
from collections.abc import Callable, Sequence
from typing import TypeAlias

from keepstep.wire.identity import pid_scope
from keepstep.wire.memory.mirror_memory import RequestFile
from keepstep.wire.mirrors import (
    MirrorEntry,
    MirrorJoin,
    MirrorOpen,
    MirrorReply,
)
from keepstep.wire.transport.bulk import BulkConnection
from keepstep.wire.transport.dial import SocketCallback
from keepstep.worker.mirror.transport.bodies import description_checksum
from keepstep.worker.mirror.transport.reader import FAILURES
from keepstep.worker.mirror.transport.reader import MirrorReader as MirrorReader
from keepstep.worker.mirror.transport.writer import MirrorError as MirrorError
from keepstep.worker.mirror.transport.writer import MirrorWriter as MirrorWriter
from keepstep.worker.mirror.transport.writer import receive_reply

Entry: TypeAlias = MirrorEntry

STALL_TIMEOUT_S = 10.0  # without progress
MAX_NEAR_READERS = 10  # the own node, the sample of an agent's search, and the nodes of a moving mirror
_NO_ROUTE = (errno.EHOSTUNREACH, errno.ENETUNREACH)


class MirrorClient:
    """Opens mirrors. Thread-safe.

    Args:
        dial: Opens an authenticated connection to the mirror listener of a node, optionally at a given address.
        locate: Returns a JSON list of the nodes that hold a mirror of a rank. It also gets `Fetch.replicas`.
        log: Receives each reason for a slower path or a failed lookup once, on any thread.
        request_file: See `keepstep.wire.memory.mirror_memory.open_file`.
    """

    def __init__(
        self,
        dial: Callable[[str, SocketCallback, str | None], socket.socket],
        locate: Callable[[int, Sequence[int]], bytes | None],
        log: Callable[[str], None],
        request_file: RequestFile | None = None,
    ) -> None:
        self._dial = dial
        self._locate = locate
        self._log = log
        self._request_file = request_file
        self._warnings: set[str] = set()
        self._discarding: dict[tuple[str, int], threading.Thread] = {}

    def writer(self, node: str, rank: int, generation: int, reserve_bytes: int) -> MirrorWriter:
        """Start writing the mirror of `rank` on `node`, without blocking.

        Args:
            generation: A generation in which this worker runs the rank. All earlier writers are fenced.
            reserve_bytes: The most that the mirror will hold. The agent refuses it if it cannot spare that much.
        """
        request = MirrorOpen(
            rank=rank,
            mode="write",
            generation=generation,
            reserve_bytes=reserve_bytes,
            pid=os.getpid(),
            pid_scope=pid_scope() or None,
        )
        discarding = self._discarding.pop((node, rank), None)

        def open_mirror(connection: BulkConnection) -> tuple[MirrorReply, dict[str, Entry]]:
            if discarding is not None:
                discarding.join()  # it would delete the new mirror
            return self._open(node, request, connection)

        def join(connection: BulkConnection, address: str, writer_number: int) -> None:
            self._open(node, MirrorJoin(rank=rank, writer=writer_number), connection, address)

        return MirrorWriter(node, open_mirror, join, self.warn, self._request_file)

    def lookup(
        self, rank: int, generation: int | None, near: str = "", replicas: Sequence[int] = ()
    ) -> list[MirrorReader]:
        """Return the mirrors of `rank` on all reachable nodes. The caller closes them.

        With a `generation` in which this worker runs the rank, earlier writers can no longer change them.
        With `near`, that node comes first and only a few are opened: every node may hold a replica's tensors.
        With `replicas`, it finds what those ranks have stashed under `rank`.
        """
        try:
            nodes = json.loads(self._locate(rank, replicas) or b"[]")
        except FAILURES as error:
            self.warn(f"cannot look up the mirrors of rank {rank}: {error}")
            return []
        if near:  # the following nodes come next, so that not all ranks read from the same one
            nodes = sorted(nodes, key=lambda node: (node < near, node))[:MAX_NEAR_READERS]
        return self.readers(nodes, rank, generation)

    def readers(self, nodes: Sequence[str], rank: int, generation: int | None) -> list[MirrorReader]:
        """Like `lookup`, on the given nodes. A node without a mirror yields a reader without entries."""
        request = MirrorOpen(rank=rank, mode="read", generation=generation, pid_scope=pid_scope() or None)
        readers = []
        for node in nodes:
            connection = BulkConnection()
            try:
                opened, entries = self._open(node, request, connection)
                readers.append(MirrorReader(node, connection, opened, entries, self.warn, self._request_file))
            except FAILURES as error:
                connection.close()
                self.warn(f"cannot open the mirror of rank {rank} on {node}: {error}")
        return readers

    def is_unreachable(self, node: str, rank: int) -> bool:
        """Return whether `node` gives no answer at all. A refusal shows that its agent and its mirrors are gone."""
        request = MirrorOpen(rank=rank, mode="read", generation=None)
        with contextlib.closing(BulkConnection()) as connection:
            try:
                self._open(node, request, connection)
            except FAILURES as error:
                return isinstance(error, TimeoutError) or getattr(error, "errno", None) in _NO_ROUTE
        return False

    def discard(self, node: str, rank: int, generation: int) -> None:
        """Delete the mirror of `rank` on `node` in the background. If that fails, the agent does it later."""
        request = MirrorOpen(rank=rank, mode="discard", generation=generation)
        earlier = self._discarding.get((node, rank))
        if earlier is not None and earlier.is_alive():
            return

        def work() -> None:
            with contextlib.closing(BulkConnection()) as connection, contextlib.suppress(*FAILURES):
                self._open(node, request, connection)

        thread = threading.Thread(target=work, name="keepstep-mirror-discard", daemon=True)
        thread.start()
        self._discarding[node, rank] = thread

    def warn(self, text: str) -> None:
        """Log `text`, unless it was logged before."""
        if text not in self._warnings:
            self._warnings.add(text)
            self._log(text)

    def _open(
        self,
        node: str,
        request: MirrorOpen | MirrorJoin,
        connection: BulkConnection,
        address: str | None = None,
    ) -> tuple[MirrorReply, dict[str, Entry]]:
        self._dial(node, connection.attach, address)
        connection.set_timeout(STALL_TIMEOUT_S)
        connection.send_message(request)
        reply = receive_reply(connection)
        entries = [connection.receive_message(MirrorEntry) for _ in range(reply.entries)]
        return reply, {one.key: one for one in entries if one.checksum == description_checksum(one)}
