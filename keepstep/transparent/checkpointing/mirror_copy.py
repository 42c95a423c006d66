"""Save a rank that has no live replica by copying its mirror into the checkpoint.

Only the rank's own script can finish its last update, so the resumed rank rebuilds from the copy as a replacement
would. For plain PyTorch, the weights are also replayed here.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Mapping, Sequence
from typing import Any, cast

import torch
from torch.optim import Optimizer

from keepstep.checkpoint.export import ExportNotes
from keepstep.checkpoint.manifest import CheckpointError, DamagedError
from keepstep.checkpoint.pieces import Piece
from keepstep.checkpoint.reader import PartReader
from keepstep.core.types import Lineage
from keepstep.transparent.checkpointing.header import HEADER, CheckpointHeader, authenticate
from keepstep.transparent.checkpointing.models import Models
from keepstep.transparent.mirroring.shared_tensors import completed
from keepstep.transparent.mirroring.sources import MirrorSource
from keepstep.transparent.mirroring.stash import Stash, stashed_lineage
from keepstep.worker.mirror.rebuild import RebuildError, reachable, rebuild_copy
from keepstep.worker.mirror.shard.codec import CODEC
from keepstep.worker.mirror.shard.shard import Shard
from keepstep.worker.mirror.transport.client import Entry, MirrorError, MirrorReader
from keepstep.worker.session.session import Session
from keepstep.worker.tensors.buffers import memory_of

MIRROR = "mirror"  # the key of the copy's description in a header's contents, and the prefix of its tensors
STASH_RANK = (
    "stash_rank"  # the only key of a description that refers to the stash or mirror in a replica's part
)


def copy_mirror(
    session: Session,
    rank: int,
    models: Models,
    optimizers: Mapping[str, Optimizer],
    shared: Sequence[str],
    served: Mapping[str, torch.Tensor],
) -> tuple[list[Piece], dict[str, Any], ExportNotes]:
    """Return the pieces, the contents and the notes of `rank` at this worker's step. Raises CheckpointError.

    The `shared` tensors, which its mirror leaves out, come from this worker's `served` ones.
    """
    digest, failure = session.machine.lineage.digest, "no mirror reaches that step"
    with contextlib.ExitStack() as stack:
        found = session.mirrors.lookup(session.directory.mirror_owner(rank), None)
        readers = [stack.enter_context(contextlib.closing(reader)) for reader in found]
        for reader in readers:
            try:
                lineage = next((one for one in reachable(reader) if one.digest == digest), None)
                if lineage is None:
                    continue
                pieces, described = copy_entries(completed(reader, shared, served), lineage)
            except MirrorError as error:
                failure = str(error)
                continue
            try:
                weights, notes = _weights(reader, lineage, rank, models, optimizers)
            except Exception as error:  # a resume needs only the entries
                session.log(f"warning: plain PyTorch will not find the shard of rank {rank}: {error}")
                weights, notes = (
                    [],
                    ExportNotes(problem=f"it was saved as a mirror, which only a resume can use ({error})"),
                )
            return pieces + weights, {MIRROR: described}, notes
    raise CheckpointError(f"rank {rank} has no replica, and {failure}")


def copy_entries(reader: MirrorReader, lineage: Lineage) -> tuple[list[Piece], dict[str, Any]]:
    """Return the entries of a mirror or stash as pieces, and their description. Raises MirrorError."""
    pieces, entries = [], []
    for entry in reader.entries.values():
        data, name = torch.empty(entry.size_bytes, dtype=torch.uint8, device="cpu"), f"{MIRROR}/{entry.key}"
        digest = hashlib.sha256(reader.read(entry.key, memory_of(data))).hexdigest()
        pieces.append(Piece(name, data, group=name))  # a file each, because a replay reads them in any order
        entries.append([entry.key, entry.size_bytes, entry.step, entry.meta.hex(), digest])
    return pieces, {"lineage": [lineage.digest, lineage.step, lineage.tail], "entries": entries}


def _weights(
    reader: MirrorReader, lineage: Lineage, rank: int, models: Models, optimizers: Mapping[str, Optimizer]
) -> tuple[list[Piece], ExportNotes]:
    """Return those of the rank's parameters and their state that this worker can name."""
    copy, rebuilt = rebuild_copy(reader, lineage, Shard(optimizers), CODEC)
    if rebuilt.inexact:
        raise RebuildError(rebuilt.inexact)
    named, notes = models.names_in_copy(rank, optimizers, copy.optimizers)
    pieces = [
        Piece(
            f"replayed/{number}",
            entry.tensor.detach(),
            tuple(entry.paths),
            "trained",
            entry.position,
            entry.is_trained,
        )
        for number, entry in enumerate(named)
    ]
    return pieces, notes


def stored_mirror(part: PartReader, header: CheckpointHeader, key: bytes) -> MirrorSource | Stash:
    """Return the tensors of a part that was made with `copy_entries`. `key` signs the checkpoint's headers."""
    described = header.contents[MIRROR]
    if (rank := described.get(STASH_RANK)) is not None:
        part = part.part_of(rank)
        replica = authenticate(part.blob(HEADER), key)
        if (replica.rank, replica.lineage) != (rank, header.lineage):
            raise DamagedError(f"{part.path}: the header of rank {rank} belongs to another part")
        described = replica.contents[MIRROR]
    digest, step, tail = described["lineage"]
    reader = cast(MirrorReader, _StoredReader(part, described["entries"]))
    lineage = Lineage(digest, step, tuple(tail))
    if stashed_lineage(reader) == lineage:
        return Stash(reader)
    if rank is not None and lineage not in reachable(reader):
        raise DamagedError(f"{part.path}: the part of rank {rank} lacks the tensors of its replicas")
    return MirrorSource(reader, lineage)


class _StoredReader:
    """A `MirrorReader` of the entries in a checkpoint. Their digests are signed, since some hold Python values."""

    def __init__(self, part: PartReader, entries: list[list[Any]]) -> None:
        self.node = str(part.path)
        self.entries = {
            key: Entry(key=key, size_bytes=size_bytes, step=step, meta=bytes.fromhex(meta))
            for key, size_bytes, step, meta, _ in entries
        }
        self._digests = {key: digest for key, *_, digest in entries}
        self._part = part

    def read(self, key: str, into: memoryview | None = None) -> memoryview:
        tensor = self._part.tensor(f"{MIRROR}/{key}")
        data = memory_of(tensor)
        if hashlib.sha256(data).hexdigest() != self._digests[key]:
            raise DamagedError(f"{self.node}: the mirror's entry {key} does not match its signature")
        if into is None:
            return memoryview(bytearray(data))
        target = into.cast("B")[: len(data)]
        target[:] = data
        return target
