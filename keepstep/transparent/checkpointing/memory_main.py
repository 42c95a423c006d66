"""The process that saves dead ranks from the agents' memory. It runs none of the user's code, and uses no GPU.

Its arguments are the job's name and the checkpoint directory. Its standard input is a socket to its agent, which sends
one `SaveFromMemory` and the newest announcement, and then answers lookups.
"""

from __future__ import annotations

import os
import socket
import sys
import traceback
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

import torch

from keepstep.checkpoint.export import ExportNotes
from keepstep.checkpoint.manifest import CheckpointError
from keepstep.checkpoint.pieces import Piece
from keepstep.checkpoint.writer import write_part
from keepstep.core.actions import Announce, SaveFromMemory
from keepstep.core.events import MemoryOffered, MemorySaved
from keepstep.core.types import Lineage
from keepstep.transparent.checkpointing.identity import decode_identity
from keepstep.transparent.checkpointing.mirror_copy import MIRROR, STASH_RANK, copy_entries
from keepstep.transparent.checkpointing.parts import StagedRank
from keepstep.transparent.mirroring import shared_tensors
from keepstep.transparent.mirroring.sources import restorable
from keepstep.transparent.mirroring.stash import stashed_lineage
from keepstep.transparent.records import CommitRecord, RecordCodec
from keepstep.transparent.tensors.restoring.rebuild import is_mirrored, left_to_peers
from keepstep.transparent.tensors.serving.served_state import HELD
from keepstep.wire import codec
from keepstep.wire.messages import Fetch, Fetched
from keepstep.wire.transport import framing
from keepstep.wire.transport.tls import TlsFiles
from keepstep.worker.backup.buffers import BufferClient
from keepstep.worker.mirror.transport.client import MirrorClient, MirrorReader
from keepstep.worker.process.connections.agent_client import Identity
from keepstep.worker.process.connections.peer_client import PeerDirectory
from keepstep.worker.session.recovery.fetch import retry_lookup, with_chunks

OFFERED_STEPS = 2  # the last committed step, and an attempt at the next
MAX_SEARCHED_PEERS = 64
MAX_REASON_CHARS = 2000
ONLY_FOR_RESUME = "it was saved while no rank was alive, so only a resume can use it. Resume and save again."


@dataclass(frozen=True, slots=True)
class _RankCopy:
    """A rank's complete state at one lineage. `shared` has the holder of each tensor that `reader` leaves to a peer."""

    record: CommitRecord
    reader: MirrorReader
    shared: dict[str, MirrorReader] = field(default_factory=dict)


class AgentMemory:
    """The records, mirrors and stashes that the job's agents hold of the ranks in `request`."""

    def __init__(self, agent: socket.socket, job: str, request: SaveFromMemory, announce: Announce) -> None:
        self._agent = agent
        self._request = request
        self._world_size = len(announce.generation.ranks)
        self._identity = Identity(
            token=os.environ["KEEPSTEP_TOKEN"],
            job=job,
            node=request.node,
            worker=-1,
            slot=0,
            socket_path="",
            segment_path="",
            run_dir="",
        )
        tls = TlsFiles.from_environment()
        self._peers = PeerDirectory(self._identity, None if tls is None else tls.client())
        self._peers.note(announce)
        self._mirrors = MirrorClient(
            self._peers.dial_mirror,
            lambda rank, replicas: self._fetch("mirror", rank, replicas=replicas).data,
            print,
        )
        self._readers: dict[int, list[MirrorReader]] = {}

    def lineages(self) -> tuple[Lineage, ...]:
        """Return the newest lineages to which all the ranks could be restored. Raises CheckpointError if none."""
        first = min(self._request.sources.values())
        candidates = {lineage for reader in self._open(first) for lineage in restorable(reader)}
        failure = f"rank {first} has neither a mirror nor a stash"
        found: list[Lineage] = []
        for lineage in sorted(candidates, key=lambda lineage: (lineage.step, lineage.tail), reverse=True):
            if lineage.step <= max(other.step for other in candidates) - OFFERED_STEPS:
                break
            try:
                for rank in self._request.sources:
                    self._find(rank, lineage)
                found.append(lineage)
            except CheckpointError as error:
                failure = str(error)
        if not found:
            raise CheckpointError(failure)
        return tuple(found)

    def write(self, directory: Path, rank: int, lineage: Lineage) -> int:
        """Write the part of `rank`, and return its size in bytes."""
        copy = self._find(rank, lineage)
        pieces: list[Piece] = []
        described: dict[str, Any] = {STASH_RANK: self._request.sources[rank]}
        if self._request.sources[rank] == rank:
            shared = {
                HELD + name: torch.frombuffer(holder.read(shared_tensors.PREFIX + name), dtype=torch.uint8)
                for name, holder in copy.shared.items()
            }
            reader = shared_tensors.completed(copy.reader, list(copy.shared), shared)
            pieces, described = copy_entries(reader, lineage)
        staged = StagedRank(
            rank=rank,
            lineage=lineage.digest,
            record=copy.record,
            pieces=pieces,
            values=b"",
            contents={MIRROR: described},
            identity=decode_identity(copy.record.identity, copy.record.route.inputs),
            buffers=BufferClient(self._peers),
            notes=ExportNotes(problem=ONLY_FOR_RESUME),
        )
        return write_part(directory / self._request.name, staged.part(directory))

    def _find(self, rank: int, lineage: Lineage) -> _RankCopy:
        """Prefer a stash, because the parts of the rank's replicas may refer to it. Raises CheckpointError."""
        source = self._request.sources[rank]
        readers = [reader for reader in self._open(source) if lineage in restorable(reader)]
        for reader in readers:
            if stashed_lineage(reader) == lineage:
                return _RankCopy(self._record(rank, lineage), reader)
        if readers and self._peers.mirror_owner(rank) == source:
            record = self._record(rank, lineage)
            if is_mirrored(record.state.tensors):
                shared = {name: self._holder(rank, name) for name in left_to_peers(record.state.tensors)}
                return _RankCopy(record, readers[0], shared)
        raise CheckpointError(f"no mirror or stash of rank {rank} reaches step {lineage.step}")

    def _record(self, rank: int, lineage: Lineage) -> CommitRecord:
        answer = retry_lookup(
            lambda: with_chunks(self._peers, rank, self._fetch("record", rank, lineage.digest), {})
        )
        if answer.data is None:
            raise CheckpointError(f"rank {rank} has no snapshot: {answer.detail}")
        record = RecordCodec(self._identity.token, self._identity.job, rank).decode(answer.data)
        if not record.identity:
            raise CheckpointError(f"rank {rank} had handled a stop signal, or could not inspect its script")
        return record

    def _holder(self, rank: int, fingerprint: str) -> MirrorReader:
        """Find a tensor that the mirror of `rank` leaves to peers. Those that restarted have left it with an agent."""
        peers = sorted(range(self._world_size), key=lambda peer: abs(peer - rank))[:MAX_SEARCHED_PEERS]
        for peer in peers:
            for reader in self._open(peer):
                if shared_tensors.PREFIX + fingerprint in reader.entries:
                    return reader
        raise CheckpointError(
            f"the mirror of rank {rank} omits a tensor that none of the nearest {len(peers)} ranks has stashed"
        )

    def _open(self, rank: int) -> list[MirrorReader]:
        if rank not in self._readers:
            # The replica sets are not known here, so any rank may have stashed a shard without mirrors.
            has_own_mirror = self._peers.mirror_node(rank) and not self._peers.mirror_sharers(rank)
            is_shared = rank in self._request.sources.values() and not has_own_mirror
            replicas = range(self._world_size if is_shared else 0)
            self._readers[rank] = self._mirrors.lookup(rank, None, self._request.node, replicas)
        return self._readers[rank]

    def _fetch(
        self, what: Literal["record", "mirror"], rank: int, lineage: str = "", replicas: Sequence[int] = ()
    ) -> Fetched:
        request = Fetch(request=0, what=what, rank=rank, lineage=lineage, replicas=tuple(replicas))
        framing.send_frame(self._agent, codec.encode(request))
        return _receive(self._agent)


def _receive(agent: socket.socket) -> Any:
    return codec.decode(framing.recv_frame(agent) or b"")


def main() -> None:
    """Answer the agent's request. The agent enforces the deadline."""
    job, directory = sys.argv[1:]
    agent = socket.socket(fileno=sys.stdin.fileno())
    request: SaveFromMemory = _receive(agent)
    reply: MemoryOffered | MemorySaved
    try:
        memory = AgentMemory(agent, job, request, _receive(agent))
        if request.lineage is None:
            reply = MemoryOffered(node=request.node, serial=request.serial, lineages=memory.lineages())
        else:
            # One at a time, because each rank's tensors are copied into this process.
            size_bytes = sum(memory.write(Path(directory), rank, request.lineage) for rank in request.sources)
            reply = MemorySaved(node=request.node, serial=request.serial, bytes=size_bytes)
    except Exception as error:  # the controller must learn why
        traceback.print_exc()
        reason = (str(error) or repr(error))[:MAX_REASON_CHARS]
        reply = MemorySaved(node=request.node, serial=request.serial, error=reason)
    framing.send_frame(agent, codec.encode(reply))
