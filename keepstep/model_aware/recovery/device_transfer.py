"""Pair the sources and targets of a recovery for device-to-device copies.

Each target picks one source, and each source serves its targets one at a time. Sources start no step until all
targets have their tensors, so a copy never runs concurrently with their collectives.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import TYPE_CHECKING

import torch

from keepstep.wire.tls import TlsFiles
from keepstep.worker.session.faults import Faults
from keepstep.worker.session.timeouts import timeout_s
from keepstep.worker.tensors.checksums import checksums
from keepstep.worker.transfer import TransferManifest
from keepstep.worker.transfer.device_copy import DeviceCopy
from keepstep.worker.transfer.pinned import Buffer, DeviceBuffer

if TYPE_CHECKING:
    from keepstep.model_aware.session import ModelAwareSession


def uses_nccl(session: ModelAwareSession) -> bool:
    """Return whether to transfer state over NCCL. It is not encrypted, so a job with TLS must opt in."""
    transport = session.link.welcome.state_transport
    wanted = transport == "nccl" or (transport == "auto" and TlsFiles.from_environment() is None)
    return wanted and session.device_type == "cuda"


def chunk_checksum(chunk: torch.Tensor) -> int:
    return checksums({"": chunk})[""]


def serve(
    session: ModelAwareSession,
    faults: Faults,
    targets: Sequence[int],
    manifest: TransferManifest,
    buffers: Sequence[Buffer],
) -> None:
    """Send to the targets that pick this source, and wait until all targets have called `release_sources`."""
    store, limit_s = session.store, timeout_s(session, "offer") + timeout_s(session, "copy")
    assert store is not None
    on_device = _on_device(buffers)
    for target in targets:
        request = json.loads(store.get_within(f"device/{target}/request", limit_s))
        if request["source"] == session.worker:
            same = request["identity"] == manifest.identity()
            pieces = [piece for piece in request["pieces"] if same and piece in on_device]
            store.set(f"device/{target}/pieces", json.dumps(pieces))
            if pieces:
                _copy(session, faults, target).send([on_device[piece] for piece in pieces])
    for target in targets:
        store.get_within(f"device/{target}/received", limit_s)


def fetch(
    session: ModelAwareSession,
    faults: Faults,
    sources: Sequence[int],
    manifest: TransferManifest,
    buffers: Sequence[Buffer],
) -> set[int]:
    """Fill the buffers that are on a GPU at both ends, and return their indices. TCP must deliver the rest."""
    store, target = session.store, session.worker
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
    if failure := _copy(session, faults, target).receive(tensors):
        session.log(f"warning: the NCCL state transfer failed ({failure}); falling back to TCP")
        return set()
    size_mb = sum(tensor.nbytes for tensor in tensors) / 1e6
    session.log(f"received {size_mb:.1f} MB of state from worker {source} over NCCL")
    return set(pieces)


def release_sources(session: ModelAwareSession) -> None:
    assert session.store is not None
    session.store.set(f"device/{session.worker}/received", b"1")


def _on_device(buffers: Sequence[Buffer]) -> dict[int, torch.Tensor]:
    return {index: buffer.data for index, buffer in enumerate(buffers) if isinstance(buffer, DeviceBuffer)}


def _copy(session: ModelAwareSession, faults: Faults, target: int) -> DeviceCopy:
    assert session.store is not None
    place = "transfer_target" if target == session.worker else "transfer_source"
    return DeviceCopy(
        session.store,
        f"device/{target}",
        checksum=chunk_checksum,
        cancelled=session.copying,
        timeout_s=timeout_s(session, "communicator"),
        on_chunk=lambda: faults.at(place),
    )
