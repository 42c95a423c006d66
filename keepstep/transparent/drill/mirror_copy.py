"""Give a drill a copy of the rank's mirror, so that it rebuilds the tensors as a replacement would.

A drill is no member of the job. So the rank reads its own mirror back, and offers the entries.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator, Mapping, Sequence
from typing import cast

from torch import Tensor

from keepstep.core.types import Lineage
from keepstep.transparent.drill.room import GrowthCheck
from keepstep.transparent.drill.stall import StallClock
from keepstep.transparent.mirroring.shared_tensors import completed
from keepstep.transparent.mirroring.sources import MirrorSource
from keepstep.worker.mirror.rebuild import reachable
from keepstep.worker.mirror.transport.client import Entry, MirrorError, MirrorReader
from keepstep.worker.session.session import Session
from keepstep.worker.tensors import serialization
from keepstep.worker.transfer import TensorSpec, TransferManifest

_MARK = "mirror"  # in place of the manifest's lineage


@contextlib.contextmanager
def opened(
    session: Session, shared: Sequence[str], served: Mapping[str, Tensor], clock: StallClock
) -> Iterator[MirrorReader | None]:
    """Yield the mirror that reaches the rank's lineage, or None. Its reads are aborted when the clock runs out.

    It includes the `shared` tensors, which come from the rank's `served` ones.
    """
    with contextlib.ExitStack() as stack:
        mirrors = [
            stack.enter_context(contextlib.closing(found)) for found in _look_up(session, clock.left_s)
        ]
        for stored in mirrors:
            try:
                reader = completed(stored, shared, served)
            except MirrorError:
                continue
            if session.machine.lineage in reachable(reader):
                timer = threading.Timer(clock.left_s, stored.close)
                timer.name = "keepstep-drill-limit"
                timer.start()
                stack.callback(timer.cancel)
                yield reader
                return
        yield None


def _look_up(session: Session, timeout_s: float) -> list[MirrorReader]:
    """Return the rank's mirrors, or none after `timeout_s`. The lookup's own timeouts add up for silent nodes."""
    rank = session.rank
    assert rank is not None
    found: list[MirrorReader] = []
    thread = threading.Thread(
        target=lambda: found.extend(session.mirrors.lookup(rank, None)),
        name="keepstep-drill-lookup",
        daemon=True,
    )
    thread.start()
    thread.join(timeout_s)
    return list(found)  # the connections of a late answer close when it is freed


def export(
    reader: MirrorReader, lineage: Lineage, clock: StallClock
) -> tuple[TransferManifest, list[memoryview]]:
    """Return an offer of a copy of an `opened` mirror. Raises MirrorError, NoRoomError or StallLimitError."""
    entries = list(reader.entries.values())
    buffers = []
    growth = GrowthCheck()
    for entry in entries:
        growth.add(entry.size_bytes)
        try:
            buffers.append(reader.read(entry.key))
        finally:
            clock.check()  # also names the cause of an aborted read
    specs = tuple(TensorSpec(entry.key, "uint8", (entry.size_bytes,), entry.size_bytes) for entry in entries)
    position = (lineage.digest, lineage.step, lineage.tail)
    values = serialization.to_bytes([reader.node, position, [entry.meta for entry in entries]])
    return TransferManifest(tensors=specs, values=values, step=lineage.step, lineage=_MARK), buffers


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
