"""Stand-ins for the code that reads a rank's tensors. They store a few bytes where that stores gigabytes."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from benchmarks.simulated_job.workload import ModelTable
from keepstep.core.types import Lineage
from keepstep.transparent.mirroring import rank_mirror, stash
from keepstep.transparent.tensors import peers
from keepstep.worker.mirror.mirror import Coverage
from keepstep.worker.mirror.transport.client import MirrorClient, MirrorError, MirrorReader, MirrorWriter
from keepstep.worker.session.recovery import mirror_assignment
from keepstep.worker.session.session import Session
from keepstep.worker.tensors import serialization

_RESERVED_BYTES = 1 << 12
_WRITE_TIMEOUT_S = 60.0


def shard_contents(rank: int, lineage: Lineage) -> bytes:
    """Return what stands for the state of `rank` at `lineage`."""
    return f"rank {rank} at {lineage.digest}".encode()


def read_shard(reader: MirrorReader) -> bytes:
    return bytes(reader.read(stash._INDEX))


def _write_shard(writer: MirrorWriter, rank: int, lineage: Lineage) -> None:
    """Store a shard in the format of a stash, so that the shipped lookups see its lineage."""
    position = serialization.to_bytes([lineage.digest, lineage.step, lineage.tail])
    ticket = writer.put(stash._INDEX, [shard_contents(rank, lineage)], step=lineage.step, meta=position)
    if not writer.wait(ticket, _WRITE_TIMEOUT_S):
        raise MirrorError(writer.reason)


def _stash_shard(session: Session, tensors: Any, rank: int, generation: int, digest: str) -> None:
    writer = session.mirrors.writer(session.identity.node, rank, generation, _RESERVED_BYTES)
    with contextlib.closing(writer):
        _write_shard(writer, rank, session.machine.lineage)


class SmallShardMirror:
    """Takes the place of `ShardMirror`."""

    digest = ""

    def __init__(
        self, client: MirrorClient, *unused: Any, on_change: Callable[[Coverage], None], **options: Any
    ) -> None:
        self._client = client
        self._on_change = on_change
        self._node = ""
        self._rank = 0
        self._generation = 0
        self._writer: MirrorWriter | None = None
        self.coverage = Coverage()
        self.reachable: tuple[Lineage, ...] = ()

    def assign(self, node: str, rank: int, generation: int) -> None:
        if node != self._node:
            self.close()
        self._node = node
        self._rank = rank
        self._generation = generation

    def log_update(self, lineage: Lineage, *unused: Any, **options: Any) -> None:
        if self._writer is None:
            self._writer = self._client.writer(self._node, self._rank, self._generation, _RESERVED_BYTES)
        _write_shard(self._writer, self._rank, lineage)
        self.reachable = (lineage,)
        if self.coverage.covered_on != self._node:
            self.coverage = Coverage(node=self._node, covered_on=self._node, memory_bytes=_RESERVED_BYTES)
            self._on_change(self.coverage)

    def begin_step(self, lineage: Lineage) -> None:
        """There is no base to refresh."""

    def wake(self) -> None:
        """No write is in flight when the node is lost."""

    def close(self) -> None:
        if self._writer is not None:
            self._writer.close()
            self._writer = None


def tensor_state(session: Session) -> Any:
    """Return a `TensorState` that has replica sets, but no tensors to serve."""
    return SimpleNamespace(
        peers=peers.Peers(session),
        serving=SimpleNamespace(withdraw=lambda: None),
        mirroring=SimpleNamespace(
            held_for_peers=list,
            is_mirrored=True,
            mirrored_contents=dict,
            was_captured_for_mirror=lambda: True,
            why_not_mirrorable=lambda: None,
        ),
    )


def install(table: ModelTable) -> None:
    peers.table_of = lambda regions: table.checksums
    mirror_assignment.ShardMirror = SmallShardMirror
    rank_mirror.stash_tensors = _stash_shard
