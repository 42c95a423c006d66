"""State transfer errors."""

from __future__ import annotations

from keepstep.errors import ProtectionError


class TransferError(ProtectionError):
    """No source could deliver the state. The message gives the reason for each."""


class TransferCancelledError(TransferError):
    """The caller cancelled the transfer, because a newer generation was announced."""
