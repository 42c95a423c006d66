"""Give a drill a copy of the rank's mirror, so that it rebuilds the tensors as a replacement would.

A drill is no member of the job. So the rank reads its own mirror back, and offers the entries.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from typing import cast

from torch import Tensor

from keepstep.core.types import Lineage
from keepstep.transparent.drill import room
from keepstep.transparent.drill.case import NoCaseError
from keepstep.transparent.mirroring.shared_tensors import completed
from keepstep.transparent.mirroring.sources import MirrorSource
from keepstep.worker.mirror.client import Entry, MirrorError, MirrorReader
from keepstep.worker.mirror.rebuild import reachable
from keepstep.worker.session.session import Session
from keepstep.worker.tensors import serialization
from keepstep.worker.transfer import TensorSpec, TransferManifest

_MARK = "mirror"  # in place of the manifest's lineage


def export(
    session: Session, shared: Sequence[str], served: Mapping[str, Tensor]
) -> tuple[TransferManifest, list[memoryview]] | None:
    """Return an offer of the mirror that reaches the rank's lineage, or None if there is none.

    It includes the `shared` tensors, which come from the rank's `served` ones.

    Raises:
        NoCaseError: If this node has no room for it.
    """
    assert session.rank is not None
    lineage, offer = session.machine.lineage, None
    for stored in session.mirrors.lookup(session.rank, None):
        with contextlib.closing(stored), contextlib.suppress(MirrorError):
            reader = completed(stored, shared, served)
            entries = list(reader.entries.values())
            if offer is None and lineage in reachable(reader):
                size_bytes = sum(entry.size_bytes for entry in entries)
                if why := room.shortage(size_bytes, "a copy of its mirror", "its node"):
                    raise NoCaseError(why)
                specs = tuple(
                    TensorSpec(one.key, "uint8", (one.size_bytes,), one.size_bytes) for one in entries
                )
                position = (lineage.digest, lineage.step, lineage.tail)
                values = serialization.to_bytes([reader.node, position, [one.meta for one in entries]])
                manifest = TransferManifest(tensors=specs, values=values, step=lineage.step, lineage=_MARK)
                offer = manifest, [reader.read(one.key) for one in entries]
    return offer


def is_copy(manifest: TransferManifest) -> bool:
    """Return whether an offer came from `export`."""
    return manifest.lineage == _MARK


def source(manifest: TransferManifest, buffers: Sequence[memoryview]) -> MirrorSource:
    """Return the commit point in a downloaded offer."""
    node, position, metas = serialization.from_bytes(manifest.values)
    entries = {
        spec.name: Entry(key=spec.name, size_bytes=spec.bytes, step=manifest.step, meta=meta)
        for spec, meta in zip(manifest.tensors, metas, strict=True)
    }
    return MirrorSource(cast(MirrorReader, _Copy(node, entries, buffers)), Lineage(*position))


class _Copy:
    """A `MirrorReader` of entries in this process's memory."""

    def __init__(self, node: str, entries: dict[str, Entry], buffers: Sequence[memoryview]) -> None:
        self.node = node
        self.entries = entries
        self._indices = {key: index for index, key in enumerate(entries)}
        self._buffers = buffers

    def read(self, key: str, into: memoryview | None = None) -> memoryview:
        data = self._buffers[self._indices[key]]
        if into is None:
            return data
        target = into.cast("B")[: len(data)]
        target[:] = data
        return target
