"""Download chosen pieces of a source's offer, and check a finished recovery against that source."""

from __future__ import annotations

import mmap
import threading
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Protocol

from torch import Tensor

from keepstep.core.replicas.comparison import list_names
from keepstep.transparent.problems import RestoreError
from keepstep.transparent.tensors import memory
from keepstep.transparent.tensors.source import DIFFERED, VERIFY, verification_key
from keepstep.wire.tls import TlsFiles
from keepstep.worker.session.timeouts import timeout_s
from keepstep.worker.tensors import serialization
from keepstep.worker.tensors.buffers import host_memory
from keepstep.worker.transfer import TransferError, TransferManifest, fetch_manifest, notify_source, receive
from keepstep.worker.transfer.pinned import Buffer, DeviceBuffer

if TYPE_CHECKING:
    from keepstep.worker.session.session import Session

VERIFY_TIMEOUT_S = 600.0  # the source may have more to do in a segment, such as an evaluation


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
        session = self._session
        return receive(
            [self.address],
            session.identity.token,
            key,
            manifest,
            buffers,
            timeout_s(session, "copy"),
            self._cancelled,
            tls=self._tls,
            on_chunk=self.on_chunk,
            skip=skipped,
        ).bytes

    def notify(self, key: str, number: int) -> None:
        notify_source(self.address, self._session.identity.token, key, number, tls=self._tls)


def verify(session: Session, source: int, address: str, own: Mapping[str, Tensor]) -> str:
    """Compare what was copied from live memory with the source, when both have run the next segment.

    Differences are repaired, which keeps the replicas equal. Returns "" or why the recovery was inexact.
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
        return f"its tensors could not be compared with those of worker {source} ({error})" if own else ""
    theirs = zip(manifest.tensors, values["fingerprints"], strict=True)
    differing = [spec.name for spec, value in theirs if fingerprints.get(spec.name, value) != value]
    if not differing:
        missed = values["missed"]
        return f"the script changed {list_names(missed)} without the snapshots noticing" if missed else ""
    reason = f"the script wrote {list_names(differing)} in a way that Keepstep missed"
    try:
        connection.download(verification_key(step), manifest, {name: own[name] for name in differing})
        connection.notify(DIFFERED, step)
    except (TransferError, RestoreError) as error:
        return f"{reason}, and the replicas now differ ({error})"
    return f"{reason}, so one step used other values; they were copied again"
