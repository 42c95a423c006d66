"""Pair the sources and targets of a recovery for device-to-device copies.

Each target picks one source, and each source serves its targets one at a time. A source launches no collective
meanwhile: in model-aware mode it starts no step, and in transparent mode it has yet to start its replay.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import torch

from keepstep import clock
from keepstep.wire.transport.tls import TlsFiles
from keepstep.worker.process.counters import COUNTERS
from keepstep.worker.session.timeouts import timeout_s
from keepstep.worker.tensors.checksums import checksums
from keepstep.worker.transfer import TransferManifest
from keepstep.worker.transfer.device_copy import DeviceCopy
from keepstep.worker.transfer.pinned import Buffer, DeviceBuffer

if TYPE_CHECKING:
    from keepstep.worker.session.session import Session

_POLL_S = 0.01


def uses_nccl(session: Session) -> bool:
    """Return whether to transfer state over NCCL. It is not encrypted, so a job with TLS must opt in."""
    transport = session.link.welcome.state_transport
    wanted = transport == "nccl" or (transport == "auto" and TlsFiles.from_environment() is None)
    return wanted and session.device_type == "cuda"


def chunk_checksum(chunk: torch.Tensor) -> int:
    return checksums({"": chunk})[""]


def announce(session: Session) -> None:
    """Say that this source answers requests. Call before publishing its address."""
    assert session.store is not None
    session.store.set(f"waits/{session.worker}", b"1")


def announced(session: Session, sources: Sequence[int]) -> list[int]:
    """Return those of `sources` that can send over NCCL."""
    assert session.store is not None
    return [worker for worker in sources if uses_nccl(session) and session.store.check([f"waits/{worker}"])]


def await_request(session: Session, target: int) -> None:
    """Wait until `target` has called `fetch` or `decline`. Raises TimeoutError."""
    store = session.store
    limit_s = _limit_s(session)
    assert store is not None
    deadline_s = clock.running_s() + limit_s
    # A blocking request would lock the script's thread out of the store.
    while not store.check([f"device/{target}/request"]):
        if clock.running_s() > deadline_s:
            raise TimeoutError(f"worker {target} did not request its state within {limit_s:g} s")
        time.sleep(_POLL_S)


def answer(
    session: Session,
    on_chunk: Callable[[], None],
    target: int,
    manifest: TransferManifest,
    buffers: Sequence[Buffer],
) -> None:
    """Wait for the request of `target`, and send what it asks of this source."""
    store = session.store
    on_device = _on_device(buffers)
    assert store is not None
    request = json.loads(store.get_within(f"device/{target}/request", _limit_s(session)))
    if request["source"] == session.worker:
        same = request["identity"] == manifest.identity()
        pieces = [piece for piece in request["pieces"] if same and piece in on_device]
        store.set(f"device/{target}/pieces", json.dumps(pieces))
        if pieces:
            _copy(session, on_chunk, target).send([on_device[piece] for piece in pieces])


def serve(
    session: Session,
    on_chunk: Callable[[], None],
    targets: Sequence[int],
    manifest: TransferManifest,
    buffers: Sequence[Buffer],
) -> None:
    """Send to the targets that pick this source, and wait until all targets have called `release_sources`."""
    assert session.store is not None
    for target in targets:
        answer(session, on_chunk, target, manifest, buffers)
    for target in targets:
        session.store.get_within(f"device/{target}/received", _limit_s(session))


def fetch(
    session: Session,
    on_chunk: Callable[[], None],
    sources: Sequence[int],
    manifest: TransferManifest,
    buffers: Sequence[Buffer],
) -> set[int]:
    """Fill the buffers that are on a GPU at both ends, and return their indices. TCP must deliver the rest."""
    store = session.store
    target = session.worker
    assert store is not None
    on_device = _on_device(buffers)
    source = sources[target % len(sources)] if sources and on_device else None
    request = {"source": source, "identity": manifest.identity(), "pieces": list(on_device)}
    store.set(f"device/{target}/request", json.dumps(request))
    if source is None:
        return set()
    pieces = json.loads(store.get_within(f"device/{target}/pieces", timeout_s(session, "copy")))
    if not pieces:
        return set()
    tensors = [on_device[piece] for piece in pieces]
    if failure := _copy(session, on_chunk, target).receive(tensors):
        COUNTERS.has_transfer_fallen_back = True
        session.log(f"warning: the NCCL state transfer failed ({failure}); falling back to TCP")
        return set()
    size_mb = sum(tensor.nbytes for tensor in tensors) / 1e6
    session.log(f"received {size_mb:.1f} MB of state from worker {source} over NCCL")
    return set(pieces)


def decline(session: Session) -> None:
    """End a source's wait for this target, which may have got its state without calling `fetch`."""
    assert session.store is not None
    if uses_nccl(session):
        session.store.set(f"device/{session.worker}/request", json.dumps({"source": None}))


def release_sources(session: Session) -> None:
    assert session.store is not None
    session.store.set(f"device/{session.worker}/received", b"1")


def _limit_s(session: Session) -> float:
    return timeout_s(session, "offer") + timeout_s(session, "copy")


def _on_device(buffers: Sequence[Buffer]) -> dict[int, torch.Tensor]:
    return {index: buffer.data for index, buffer in enumerate(buffers) if isinstance(buffer, DeviceBuffer)}


def _copy(session: Session, on_chunk: Callable[[], None], target: int) -> DeviceCopy:
    assert session.store is not None
    return DeviceCopy(
        session.store,
        f"device/{target}",
        checksum=chunk_checksum,
        cancelled=session.copying,
        timeout_s=timeout_s(session, "communicator"),
        on_chunk=on_chunk,
    )
