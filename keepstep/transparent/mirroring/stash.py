"""Leave a rank's tensors with its own agent while it restarts in place, if no mirror or replica keeps them.

The stash holds what a replica would serve: the state right after the last update.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from keepstep import gpu_waits
from keepstep.core.types import Lineage
from keepstep.transparent.mirroring import shared_tensors
from keepstep.transparent.problems import RestoreError
from keepstep.transparent.tensors import TensorState
from keepstep.transparent.tensors.division import shard_of
from keepstep.transparent.tensors.serving.served_state import HELD, ServedTensors
from keepstep.worker.mirror.fingerprints import digest_of
from keepstep.worker.mirror.shard.codec import CODEC
from keepstep.worker.mirror.transport.client import MirrorError, MirrorReader, MirrorWriter
from keepstep.worker.mirror.transport.reader import read_tensor
from keepstep.worker.session.session import Session
from keepstep.worker.session.timeouts import timeout_s
from keepstep.worker.tensors import serialization
from keepstep.worker.tensors.buffers import host_memory
from keepstep.worker.transfer import TensorSpec, TransferManifest

_PREFIX = "stash/"
_INDEX = f"{_PREFIX}index"  # written last
_ATTEMPTS = 3  # the script runs on until it needs a collective, and may write a tensor meanwhile


def replica_ranks(tensors: TensorState) -> list[int]:
    """Return the ranks that hold this rank's shard, including itself, or none if they are not known yet."""
    return [] if tensors.peers.own is None else list(tensors.peers.own["ranks"])


def stash_rank(tensors: TensorState) -> int | None:
    """Return the rank under which a shard without mirrors is stashed, so that all its replicas find it."""
    return min(replica_ranks(tensors), default=None)


def stash_tensors(session: Session, tensors: TensorState, rank: int, generation: int, digest: str) -> None:
    """Store the worker's state with its agent, under `rank`. In each generation, an agent admits one writer per rank.

    Args:
        digest: Of the optimizers' tensors right after the update, or "" if it is not known.

    Raises:
        MirrorError: If the agent rejects them, the script keeps writing to them, or an abort has damaged them.
    """
    for _ in range(_ATTEMPTS):
        with tensors.serving.served_tensors() as served_tensors:
            if served_tensors is None:
                raise MirrorError("it has not made an update yet")
            if reason := served_tensors.why_damaged():  # leave the agent's one writer to a replica
                raise MirrorError(reason)
            size_bytes = sum(data.numel() for data in served_tensors.pieces.values())
            writer = session.mirrors.writer(session.identity.node, rank, generation, size_bytes)
            with contextlib.closing(writer):
                if _write(
                    writer, served_tensors, session.machine.lineage, digest, timeout_s(session, "copy")
                ):
                    return
                if writer.failure:
                    raise MirrorError(writer.reason)
    raise MirrorError("the script keeps writing to them")


def stash_shared(session: Session, tensors: TensorState, rank: int, generation: int) -> None:
    """Store the tensors that mirrors leave to peers with the worker's agent. Raises MirrorError.

    Their readers check them against the snapshot's fingerprints, which also finds any damage by an abort.
    """
    if not (fingerprints := tensors.mirroring.held_for_peers()):
        return
    with tensors.serving.served_tensors() as served_tensors:
        if served_tensors is None:
            raise MirrorError("it has not made an update yet")
        _put_shared(
            session, {name: served_tensors.pieces[HELD + name] for name in fingerprints}, rank, generation
        )


def stash_captured_shared(session: Session, tensors: TensorState, rank: int, generation: int) -> None:
    """Like `stash_shared`, for the commit point at which the training thread is waiting."""
    if pieces := tensors.mirroring.captured_for_peers():
        _put_shared(session, pieces, rank, generation)


def _put_shared(session: Session, pieces: Mapping[str, Tensor], rank: int, generation: int) -> None:
    size_bytes = sum(data.numel() for data in pieces.values())
    writer = session.mirrors.writer(session.identity.node, rank, generation, size_bytes)
    with contextlib.closing(writer):
        for fingerprint, data in pieces.items():
            key = shared_tensors.PREFIX + fingerprint
            if not _put(writer, key, data, session.machine.step_count, timeout_s(session, "copy")):
                raise MirrorError(writer.reason)


def _put(writer: MirrorWriter, key: str, data: Tensor, step: int, limit_s: float) -> bool:
    host = gpu_waits.to_host(data)
    if writer.wait(writer.put(key, [host_memory(host.data_ptr(), host.numel())], step=step), limit_s):
        return True
    writer.close()  # before the memory that it reads is freed
    return False


def _write(
    writer: MirrorWriter, served_tensors: ServedTensors, lineage: Lineage, digest: str, limit_s: float
) -> bool:
    writer.drop([_INDEX])
    for index, data in enumerate(served_tensors.pieces.values()):
        if not _put(writer, f"{_PREFIX}{index}", data, lineage.step, limit_s):
            return False
    if not served_tensors.is_valid():
        return False
    if reason := served_tensors.why_damaged():
        raise MirrorError(reason)
    contents = serialization.to_bytes([list(served_tensors.pieces), served_tensors.values, digest])
    position = serialization.to_bytes([lineage.digest, lineage.step, lineage.tail])
    return writer.wait(writer.put(_INDEX, [contents], step=lineage.step, meta=position), limit_s)


def stashed_lineage(reader: MirrorReader) -> Lineage | None:
    """Return the lineage of the state that is stashed in a mirror, if any."""
    entry = reader.entries.get(_INDEX)
    return None if entry is None else Lineage(*serialization.from_bytes(entry.meta))


class Stash:
    """Stashed state as a `PieceSource`. Its methods raise MirrorError."""

    def __init__(self, reader: MirrorReader) -> None:
        self._reader = reader
        self._digest = ""
        self.read_bytes = 0

    @property
    def has_checksum(self) -> bool:
        """Whether `verify` can see writes that samples miss. Only a mirrored rank checksums each update."""
        return bool(self._digest)

    def manifest(self, key: str, limit_s: float) -> tuple[TransferManifest, Any]:
        names, values, self._digest = serialization.from_bytes(bytes(self._reader.read(_INDEX)))
        sizes = [self._reader.entries[f"{_PREFIX}{index}"].size_bytes for index in range(len(names))]
        specs = tuple(
            TensorSpec(name, "uint8", (size,), size) for name, size in zip(names, sizes, strict=True)
        )
        return TransferManifest(tensors=specs, values=b"", step=0, lineage=""), {**values, "serial": 0}

    def download(self, key: str, manifest: TransferManifest, targets: Mapping[str, Tensor]) -> int:
        for index, spec in enumerate(manifest.tensors):
            if (data := targets.get(spec.name)) is None or not spec.bytes:
                continue
            if data.numel() != spec.bytes:
                raise RestoreError(f"{spec.name} has {data.numel()} bytes here, but had {spec.bytes}")
            read_tensor(self._reader, f"{_PREFIX}{index}", data)
            self.read_bytes += spec.bytes
        return self.read_bytes

    def why_inexact(self, optimizers: Mapping[str, Optimizer]) -> str | None:
        """Return why the restored tensors differ from those right after the update, or None."""
        if self._digest and digest_of(shard_of(optimizers).contents(), CODEC) != self._digest:
            return "the script wrote to its tensors, in a way that Keepstep missed, before they were stashed"
        return None

    def notify(self, key: str, number: int) -> None:
        """The worker that stashed the state has exited, so there is nobody to tell."""
