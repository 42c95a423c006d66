"""Assemble a rank's part of a checkpoint from its record and the tensors that belong to it."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from keepstep.checkpoint import layout
from keepstep.checkpoint.export import NOTES, ExportNotes
from keepstep.checkpoint.manifest import TRANSPARENT, CheckpointError
from keepstep.checkpoint.pieces import Piece
from keepstep.checkpoint.signing import UntrustedError, signing_key
from keepstep.checkpoint.writer import CheckpointPart
from keepstep.core.replicas.comparison import list_names
from keepstep.transparent.checkpointing import header as headers
from keepstep.transparent.checkpointing.identity import ScriptIdentity
from keepstep.transparent.records import CommitRecord, RecordCodec
from keepstep.transparent.sandbox.history import History
from keepstep.transparent.sandbox.network.exchanges import queue_answers
from keepstep.transparent.tensors.serving.served_state import HELD, ServedTensors
from keepstep.transparent.tensors.storages import pages
from keepstep.transparent.tensors.storages.slots import StorageFlag
from keepstep.worker.backup.buffers import BufferClient


@dataclass(frozen=True, slots=True, kw_only=True)
class StagedRank:
    """A rank's state after the update of `record`. Nothing in it changes when the script continues."""

    rank: int
    lineage: str
    record: CommitRecord
    pieces: Sequence[Piece]
    values: bytes
    contents: Mapping[str, Any]
    identity: ScriptIdentity
    buffers: BufferClient
    doubts: Sequence[str] = ()
    notes: ExportNotes = field(default_factory=ExportNotes)
    staged_ns: int = field(default_factory=time.time_ns)

    def part(self, directory: Path) -> CheckpointPart:
        """Sign the snapshot with the key of the checkpoint `directory`. Raises CheckpointError or OSError."""
        try:
            key = signing_key(directory)
        except UntrustedError as error:
            raise CheckpointError(str(error)) from None
        # The header has the identity too, with the secrets among the arguments concealed.
        route = replace(self.record.route, answers=queue_answers(self.record.route.answers))
        chunks = record_codec(key, self.rank).encode(replace(self.record, route=route, identity=b""))
        record = b"".join(chunk.data for chunk in chunks)
        blobs = {headers.RECORD: record, headers.VALUES: self.values}
        header = headers.CheckpointHeader(
            rank=self.rank,
            step=self.record.state.step + 1,
            lineage=self.lineage,
            saved_ns=self.staged_ns,
            identity=self.identity,
            history=History.decode(self.record.route.files).without_removed().encode().decode(),
            doubts=list(self.doubts),
            contents={**self.contents, headers.CLOCKS: self.record.state.clocks},
            digests={name: headers.digest_of(blob) for name, blob in blobs.items()},
        )
        blobs[headers.HEADER] = headers.sign(header, key)
        script = self.identity
        info = {
            "script": script.entry[:200],
            "python": script.python,
            "libraries": script.libraries,
            NOTES: vars(self.notes),
        }
        return CheckpointPart(
            self.rank,
            script.world_size,
            header.step,
            self.lineage,
            TRANSPARENT,
            self.pieces,
            blobs,
            info,
            files=self._buffer_files(),
        )

    def _buffer_files(self) -> Iterator[tuple[str, memoryview]]:
        """Yield the saved buffers of the rank's loaders. Without one, a resume only reads more data again."""
        for copy in self.record.buffers:
            if (data := self.buffers.fetch(self.rank, copy)) is not None:
                yield layout.buffer_file(self.rank, copy.name), data
            del data


def record_codec(key: bytes, rank: int) -> RecordCodec:
    """Return the codec of a rank's records in checkpoints."""
    return RecordCodec(key.hex(), "checkpoint", rank)


def completes(served_tensors: ServedTensors, record: CommitRecord) -> bool:
    """Return whether `served_tensors` is the result of the update that follows `record`, on that rank or a replica."""
    own, theirs = pages.decode(record.state.tensors).header["digests"], served_tensors.values["digests"]
    return all(theirs.get(name) == value for name, value in own.items() if name != "waiting")


def why_incomplete(served_tensors: ServedTensors, record: CommitRecord) -> str | None:
    """Return why a restore of `record` would find `served_tensors` incomplete, or None."""
    values, pieces = served_tensors.values, served_tensors.pieces
    if lost := [name for name in values["regions"] if name not in pieces] + values["overwritten"]:
        return f"the script has overwritten {list_names(lost)} since the last update"
    if kind := next((one for _, one in values["optimizers"] if isinstance(one, str)), ""):
        return f"the optimizer's update has stored a {kind}, which cannot be saved"
    for row in pages.decode(record.state.tensors).rows.values():
        # The script's setup builds the initial storages again. Negative slots are copies of regions.
        needed = row.content is None and row.slot >= 0 and not row.flags & StorageFlag.INITIAL
        if needed and HELD + row.fingerprint not in pieces:
            return f"a tensor of {row.size_bytes} bytes is too large for a snapshot, and no survivor has it"
    return None
