"""Download chosen pieces of a source's offer, and check a finished recovery against that source."""

from __future__ import annotations

import dataclasses
import mmap
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from torch import Tensor

from keepstep.core.replicas.comparison import list_names
from keepstep.transparent.problems import RestoreError
from keepstep.transparent.tensors.serving.source import (
    FINGERPRINTS,
    VERIFY,
    fingerprints_key,
    verification_key,
)
from keepstep.transparent.tensors.storages import memory
from keepstep.wire.transport.tls import TlsFiles
from keepstep.worker.session.recovery import device_transfer
from keepstep.worker.session.timeouts import timeout_s
from keepstep.worker.tensors import serialization
from keepstep.worker.tensors.buffers import host_memory
from keepstep.worker.transfer import (
    Received,
    TransferError,
    TransferManifest,
    fetch_manifest,
    notify_source,
    receive,
)
from keepstep.worker.transfer.pinned import Buffer, DeviceBuffer

if TYPE_CHECKING:
    from keepstep.worker.session.session import Session

VERIFY_TIMEOUT_S = 600.0  # the source may have more to do in a segment, such as an evaluation
MAX_EXTRA_SOURCES = 7
MIN_STRIPED_BYTES = 8 << 20  # less arrives from one source before others have connected


class _Condition(threading.Event):
    """An event that is set whenever a function returns True."""

    def __init__(self, holds: Callable[[], bool]) -> None:
        super().__init__()
        self._holds = holds

    def is_set(self) -> bool:
        return self._holds()


class PieceSource(Protocol):
    """Where a restore gets its tensors: a `Connection`, or a checkpoint."""

    def manifest(self, key: str, limit_s: float) -> tuple[TransferManifest, Any]: ...

    def download(self, key: str, manifest: TransferManifest, targets: Mapping[str, Tensor]) -> int: ...

    def notify(self, key: str, number: int) -> None: ...


class Connection:
    """A target's access to one source. All methods raise TransferError."""

    def __init__(self, session: Session, address: str, cancelled: Callable[[], bool]) -> None:
        self.address = address
        self.on_chunk: Callable[[], None] = lambda: None
        self._session = session
        self._cancelled = _Condition(cancelled)
        files = TlsFiles.from_environment()
        self._tls = None if files is None else files.client()

    def manifest(self, key: str, limit_s: float) -> tuple[TransferManifest, Any]:
        """Return the manifest of an offer, and its values."""
        token = self._session.identity.token
        manifest = fetch_manifest(self.address, token, key, limit_s, tls=self._tls, cancelled=self._cancelled)
        return manifest, serialization.from_bytes(manifest.values)

    def download(self, key: str, manifest: TransferManifest, targets: Mapping[str, Tensor]) -> int:
        """Fill the tensors in `targets` with the pieces of the same names, and return the bytes received."""
        skipped = {index for index, spec in enumerate(manifest.tensors) if spec.name not in targets}
        # A skipped piece still needs a buffer of its size. Untouched pages cost no memory.
        largest = max((manifest.tensors[index].bytes for index in skipped), default=0)
        unused = memoryview(mmap.mmap(-1, largest + 1, flags=mmap.MAP_PRIVATE))
        buffers: list[Buffer] = []
        for spec in manifest.tensors:
            data = targets.get(spec.name)
            if data is None or not spec.bytes:
                buffers.append(unused[: spec.bytes])
            elif data.numel() != spec.bytes:
                raise RestoreError(
                    f"{spec.name} has {data.numel()} bytes here, but {spec.bytes} on the replica"
                )
            else:
                buffers.append(
                    DeviceBuffer(data) if data.is_cuda else host_memory(data.data_ptr(), spec.bytes)
                )
        self._fill(key, manifest, buffers, skipped, targets)
        return sum(spec.bytes for spec in manifest.tensors if spec.name in targets)

    def _fill(
        self,
        key: str,
        manifest: TransferManifest,
        buffers: Sequence[Buffer],
        skipped: set[int],
        targets: Mapping[str, Tensor],
    ) -> None:
        self._receive([self.address], key, manifest, buffers, skip=skipped)

    def _receive(
        self,
        addresses: Sequence[str],
        key: str,
        manifest: TransferManifest,
        buffers: Sequence[Buffer],
        **options: Any,
    ) -> Received:
        session = self._session
        return receive(
            addresses,
            session.identity.token,
            key,
            manifest,
            buffers,
            timeout_s(session, "copy"),
            self._cancelled,
            tls=self._tls,
            on_chunk=self.on_chunk,
            **options,
        )

    def notify(self, key: str, number: int) -> None:
        notify_source(self.address, self._session.identity.token, key, number, tls=self._tls)


class ReplicaConnection(Connection):
    """A recovery's access to `source`, one of `sources` in the order of preference.

    The first download from the first source uses NCCL and the other replicas. The result is always what `source`
    alone would have sent.

    Attributes:
        senders: The workers that have delivered data, beginning with `source`.
    """

    def __init__(
        self, session: Session, source: int, sources: Sequence[int], on_chunk: Callable[[], None]
    ) -> None:
        assert session.store is not None
        self._store = session.store
        address = self._store.get_within(f"serve/{source}", timeout_s(session, "offer")).decode()
        super().__init__(session, address, session.copying.is_set)
        self.on_chunk = on_chunk
        self.senders = [source]
        self._unused = sources if source == sources[0] else ()

    def _fill(
        self,
        key: str,
        manifest: TransferManifest,
        buffers: Sequence[Buffer],
        skipped: set[int],
        targets: Mapping[str, Tensor],
    ) -> None:
        session, sources, self._unused = self._session, self._unused, ()
        if over_nccl := device_transfer.announced(session, sources[:1]):
            skipped = skipped | device_transfer.fetch(session, self.on_chunk, over_nccl, manifest, buffers)
        if others := sources[1 : 1 + MAX_EXTRA_SOURCES]:
            missing = {
                index: targets[spec.name]
                for index, spec in enumerate(manifest.tensors)
                if index not in skipped
            }
            skipped = skipped | self._fill_regions(others, key, manifest, buffers, missing)
        super()._fill(key, manifest, buffers, skipped, targets)

    def _fill_regions(
        self,
        others: Sequence[int],
        key: str,
        manifest: TransferManifest,
        buffers: Sequence[Buffer],
        missing: Mapping[int, Tensor],
    ) -> set[int]:
        """Read the optimizers' tensors from all replicas at once. Returns the indices of those that match the source's."""
        session, specs, values = self._session, manifest.tensors, serialization.from_bytes(manifest.values)
        names = set(values["regions"])
        regions = {index: data for index, data in missing.items() if specs[index].name in names}
        part = dataclasses.replace(manifest, tensors=tuple(specs[index] for index in regions))
        # No link limits a copy within a node, so further sources would only add the cost of the fingerprints.
        is_local = values["node"] == session.identity.node and all(data.is_cpu for data in regions.values())
        if is_local or part.state_bytes < MIN_STRIPED_BYTES:
            return set()
        limit_s = timeout_s(session, "offer")
        ready = [worker for worker in others if self._store.check([f"serve/{worker}"])]
        workers = {self._store.get_within(f"serve/{worker}", limit_s).decode(): worker for worker in ready}
        if not workers:
            return set()
        self.notify(FINGERPRINTS, values["serial"])
        received = self._receive(
            [self.address, *workers], key, part, [buffers[index] for index in regions], by_name=True
        )
        self.senders += [workers[address] for address in received.sources if address in workers]
        own = zip(regions, memory.fingerprints(list(regions.values())), strict=True)
        _, expected = self.manifest(fingerprints_key(values["serial"]), limit_s)
        return {index for index, fingerprint in own if fingerprint == expected.get(specs[index].name)}


def verify(session: Session, source: int, address: str, own: Mapping[str, Tensor]) -> str | None:
    """Compare what was copied from live memory with the source, when both have run the next segment.

    A difference marks the recovery as wrong. Returns None or why the recovery was inexact.
    """

    def is_gone() -> bool:
        generation = session.machine.next_generation or session.machine.generation
        return (
            session.released or session.groups.observing or not generation or source not in generation.ranks
        )

    connection, step = Connection(session, address, is_gone), session.machine.step_count
    try:
        connection.notify(VERIFY, step)
        fingerprints = dict(zip(own, memory.fingerprints(list(own.values())), strict=True))
        limit_s = max(VERIFY_TIMEOUT_S, timeout_s(session, "offer"))
        manifest, values = connection.manifest(verification_key(step), limit_s)
    except TransferError as error:
        return f"its tensors could not be compared with those of worker {source} ({error})" if own else None
    theirs = zip(manifest.tensors, values["fingerprints"], strict=True)
    differing = [spec.name for spec, value in theirs if fingerprints.get(spec.name, value) != value]
    if differing:
        reason = f"the script wrote {list_names(differing)} in a way that Keepstep missed"
    elif missed := values["missed"]:
        reason = f"the script changed {list_names(missed)} without the snapshots noticing"
    else:
        return None
    session.inexact.mark_wrong(reason)
    return reason
