"""Build the manifest that a source offers, and checksums for comparing two workers' states."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from torch import Tensor

from keepstep.worker.tensors import serialization
from keepstep.worker.tensors.buffers import view
from keepstep.worker.tensors.checksum import checksum
from keepstep.worker.tensors.fingerprint import device_checksums
from keepstep.worker.transfer import TensorSpec, TransferManifest
from keepstep.worker.transfer.pinned import Buffer
from keepstep.worker.transfer.staging import outgoing

if TYPE_CHECKING:
    from keepstep.model_aware.session import ModelAwareSession


def build_manifest(
    session: ModelAwareSession,
    *,
    tensors: Mapping[str, Tensor] | None = None,
    extra: Mapping[str, Any] | None = None,
    lineage: str | None = None,
) -> tuple[TransferManifest, list[Buffer]]:
    """Return the manifest of this worker's state, and the buffers of its tensors in the same order.

    `tensors` replaces the protected tensors, `extra` adds values, and `lineage` overrides the state machine's
    lineage digest.
    """
    held = session.protected.tensors() if tensors is None else tensors
    content = {
        "values": session.protected.values(),
        "modes": session.protected.modes.snapshot(),
        **(extra or {}),
    }
    manifest = TransferManifest(
        tensors=tuple(
            TensorSpec(
                name=name,
                dtype=str(tensor.dtype).removeprefix("torch."),
                shape=tuple(tensor.shape),
                bytes=tensor.nbytes,
            )
            for name, tensor in held.items()
        ),
        values=serialization.to_bytes(content),
        step=session.machine.step_count,
        lineage=session.machine.lineage.digest if lineage is None else lineage,
    )
    return manifest, [outgoing(tensor, name) for name, tensor in held.items()]


def state_checksums(session: ModelAwareSession) -> dict[str, int]:
    """Return a checksum of each protected tensor, and one of all non-tensor values under the key "".

    Parameters that other ranks broadcast are left out: a migration target receives them after it has joined.
    """
    copied = session.protected.copied_names()
    tensors = {name: one for name, one in session.protected.tensors().items() if name not in copied}
    sums = device_checksums(tensors)
    for name, tensor in tensors.items():
        if name not in sums:
            sums[name] = checksum(view(tensor.cpu().resolve_conj().resolve_neg().contiguous(), name))
    return {**sums, "": zlib.crc32(serialization.to_comparable(session.protected.values()))}
