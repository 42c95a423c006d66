"""The signed header of a rank's part. It vouches for the other blobs. Must not import torch."""

from __future__ import annotations

import dataclasses
import hashlib
import hmac
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from keepstep.checkpoint.signing import UntrustedError
from keepstep.transparent.checkpointing.identity import ScriptIdentity

HEADER, RECORD, VALUES = "header", "record", "values"  # names of blobs
CLOCKS = "clocks"  # the key of the snapshot's `ClockReading` in `contents`
# A rollback skips a checkpoint if one of its `doubts` begins with this.
LACKS_CHANGE = "the snapshot lacks a change in "
# The version of the header, the record and the pages of a snapshot. Raise it once in each release that writes
# something that the previous release cannot read. Earlier formats stay readable: see tests/compat.
# Release 0.4.0 wrote 2 although 0.3.0 cannot read its pages, so a reader must not tell those two apart by this number.
FORMAT = 6

_SIGNATURE_BYTES = 32
_MAGIC = b"KSC"


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointHeader:
    """What a rank needs to know before the script's first line.

    Attributes:
        saved_ns: The wall time of the save.
        history: The sandbox's file history.
        doubts: Why the snapshot may lack some of the script's state.
        contents: How the stored tensors make up the rank's state. See `contents.py`.
        digests: Of the other blobs, by name.
    """

    rank: int
    step: int
    lineage: str
    saved_ns: int
    identity: ScriptIdentity
    history: str
    doubts: list[str]
    contents: dict[str, Any]
    digests: dict[str, str]

    def verify(self, name: str, data: bytes) -> bytes:
        """Return the blob `data`. Raises UntrustedError unless it was saved with this header."""
        if self.digests.get(name) != digest_of(data):
            raise UntrustedError(f"the {name} of rank {self.rank} does not match its signature")
        return data


def digest_of(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def sign(header: CheckpointHeader, key: bytes) -> bytes:
    """Return the blob for `header`."""
    signed = _MAGIC + bytes([FORMAT]) + json.dumps(dataclasses.asdict(header)).encode()
    return hmac.digest(key, signed, "sha256") + signed


def authenticate(data: bytes, key: bytes) -> CheckpointHeader:
    """Return the header in a blob. Raises UntrustedError, before it parses anything, unless `key` signed it."""
    signature, signed = data[:_SIGNATURE_BYTES], data[_SIGNATURE_BYTES:]
    if not hmac.compare_digest(signature, hmac.digest(key, signed, "sha256")):
        raise UntrustedError("its snapshots were signed with another key, or were altered")
    if not signed.startswith(_MAGIC) or not (body := signed.removeprefix(_MAGIC)):
        raise UntrustedError("its snapshots have no header")
    if body[0] > FORMAT:
        raise UntrustedError(
            f"its snapshots have format {body[0]}, but this Keepstep reads formats up to {FORMAT}: upgrade Keepstep"
        )
    fields: Mapping[str, Any] = json.loads(body[1:])
    return CheckpointHeader(**{**fields, "identity": ScriptIdentity(**fields["identity"])})
