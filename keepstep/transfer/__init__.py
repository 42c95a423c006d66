"""State transfer between workers: memory to memory, striped across all live sources, without pickle."""

from __future__ import annotations

from keepstep.transfer.client import Received, fetch_manifest, notify_source, receive
from keepstep.transfer.errors import TransferCancelledError, TransferError
from keepstep.transfer.manifest import Manifest, TensorSpec
from keepstep.transfer.server import StateServer

__all__ = [
    "Manifest",
    "Received",
    "StateServer",
    "TensorSpec",
    "TransferCancelledError",
    "TransferError",
    "fetch_manifest",
    "notify_source",
    "receive",
]
