"""State transfer between workers: memory to memory, striped across all live sources, without pickle.

Tests: `tests/unit/worker/transfer/`.
"""

from __future__ import annotations

from keepstep.worker.transfer.client import Received, fetch_manifest, notify_source, receive
from keepstep.worker.transfer.errors import TransferCancelledError, TransferError
from keepstep.worker.transfer.manifest import TensorSpec, TransferManifest
from keepstep.worker.transfer.server import StateServer

__all__ = [
    "Received",
    "StateServer",
    "TensorSpec",
    "TransferCancelledError",
    "TransferError",
    "TransferManifest",
    "fetch_manifest",
    "notify_source",
    "receive",
]
