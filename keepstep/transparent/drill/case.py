"""A drill's case: everything that it takes from the rank, and how the rank's `StateServer` offers it.

There are three offers. `NEEDS` says how much memory the rank uses. `START` holds the tensors right after an update, or the rank's mirror if it has no replica, while
the rank pauses. `SEGMENTS` follows when the rank has run `SEGMENT_COUNT` more segments, and holds the snapshots and
collectives.
"""

from __future__ import annotations

import json
import mmap
import ssl
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass

from keepstep.errors import KeepstepError
from keepstep.transparent.drill import room
from keepstep.transparent.drill.outcome import log
from keepstep.transparent.drill.recording import DrilledCollective
from keepstep.transparent.records import CommitRecord, RecordCodec
from keepstep.wire import codec
from keepstep.wire.messages import Welcome
from keepstep.worker.transfer import (
    TensorSpec,
    TransferError,
    TransferManifest,
    fetch_manifest,
    notify_source,
    receive,
)

NEEDS, START, SEGMENTS = "drill/needs", "drill/start", "drill/segments"
MAX_PAUSE_S = 60.0  # of the rank, while `START` is copied
# A value that one segment computes may only be used in the next, and so is the update between them.
SEGMENT_COUNT = 2
OFFER_TIMEOUT_S = 1800.0  # a segment may include an evaluation
COPY_TIMEOUT_S = 600.0
# The rank's refusal if its two snapshots have different roots. That is common early on, and the drill asks again.
ADOPTED_MEANWHILE = "the census adopted more state meanwhile"
# It also asks again after this refusal, which it sees if it was slow to confirm a complete copy.
GAVE_UP = "the rank had stopped waiting for the copy"
MAX_REQUESTS = 5
_REFUSAL = "refusal"  # in place of the manifest's lineage


class NoCaseError(KeepstepError):
    """The rank could not provide a case this time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """The rank's records at two commit points, its tensors after the first, and the collectives in between."""

    welcome: Welcome
    first: CommitRecord
    last: CommitRecord
    manifest: TransferManifest
    tensors: list[memoryview]
    calls: list[DrilledCollective]


def pack_segments(
    step: int, welcome: Welcome, records: Sequence[bytearray], calls: Sequence[DrilledCollective]
) -> tuple[TransferManifest, list[memoryview]]:
    """Return the `SEGMENTS` offer for the two encoded `records`, the first of which is of commit point `step`."""
    index = json.dumps([[call.channel, call.op, call.inputs, len(call.outputs)] for call in calls]).encode()
    # The server takes the address of writable buffers only.
    buffers = [memoryview(part) for part in (bytearray(index), bytearray(codec.encode(welcome)), *records)]
    buffers += [output for call in calls for output in call.outputs]
    specs = tuple(TensorSpec(str(i), "uint8", (one.nbytes,), one.nbytes) for i, one in enumerate(buffers))
    return TransferManifest(tensors=specs, values=b"", step=step, lineage=""), buffers


def pack_needs(step: int) -> tuple[TransferManifest, list[memoryview]]:
    """Return the `NEEDS` offer of this process."""
    return TransferManifest(tensors=(), values=b"%d" % room.own_bytes(peak=True), step=step, lineage=""), []


def pack_refusal(step: int, reason: str) -> tuple[TransferManifest, list[memoryview]]:
    """Return what a rank offers in place of a `START` or `SEGMENTS` that it cannot provide."""
    return TransferManifest(tensors=(), values=reason.encode(), step=step, lineage=_REFUSAL), []


def download(address: str, token: str, records: RecordCodec, tls: ssl.SSLContext | None) -> Case:
    """Fetch a fresh case from the rank. Raises NoCaseError, TransferError or RestoreError."""
    for requests_left in reversed(range(MAX_REQUESTS)):
        try:
            manifest, tensors = _fetch(address, token, START, tls)
            _, buffers = _fetch(address, token, SEGMENTS, tls)
            break
        except (NoCaseError, TransferError) as error:
            # A rank stops waiting for a drill that makes no progress, and is more patient the next time.
            if not requests_left or (
                isinstance(error, NoCaseError) and str(error) not in (ADOPTED_MEANWHILE, GAVE_UP)
            ):
                raise
            log(f"asking again: {error}")
            tensors = []
    index, welcome, first, last = map(bytes, buffers[:4])
    outputs = iter(buffers[4:])
    calls = [
        DrilledCollective(channel, op, inputs, [next(outputs) for _ in range(count)])
        for channel, op, inputs, count in json.loads(index)
    ]
    return Case(
        welcome=codec.decode(welcome),
        first=records.decode(first),
        last=records.decode(last),
        manifest=manifest,
        tensors=tensors,
        calls=calls,
    )


def _fetch(
    address: str, token: str, key: str, tls: ssl.SSLContext | None
) -> tuple[TransferManifest, list[memoryview]]:
    """Download an offer, if that leaves room for this process to grow as large as the rank."""
    manifest, held = fetch_manifest(address, token, key, OFFER_TIMEOUT_S, tls=tls), None
    began_s, size = time.monotonic(), room.mebibytes(manifest.state_bytes)
    try:
        if manifest.lineage == _REFUSAL:
            raise NoCaseError(manifest.values.decode(errors="replace"))
        needs = fetch_manifest(address, token, NEEDS, COPY_TIMEOUT_S, tls=tls)
        growth_bytes = max(0, int(needs.values) - room.own_bytes(peak=False))
        purpose = f"running the script with a copy of {size} from the rank"
        if why := room.shortage(manifest.state_bytes + growth_bytes, purpose, "the spare's node"):
            raise NoCaseError(why)
        memory, buffers, at = (
            memoryview(
                mmap.mmap(-1, manifest.state_bytes + 64 * len(manifest.tensors) + 1, mmap.MAP_PRIVATE)
            ),
            [],
            0,
        )
        for spec in manifest.tensors:
            buffers.append(memory[at : at + spec.bytes])
            at += -(-spec.bytes // 64) * 64  # aligned for any dtype
        if buffers:
            receive([address], token, key, manifest, buffers, COPY_TIMEOUT_S, threading.Event(), tls=tls)
        held = manifest.step
    except TransferError as error:
        if key == START and time.monotonic() - began_s > 0.9 * MAX_PAUSE_S:
            raise NoCaseError(
                f"copying its {size} takes longer than the {MAX_PAUSE_S:.0f} s for which a rank may pause"
            ) from error
        raise
    finally:
        notify_source(address, token, key, held, tls=tls)  # the rank need not wait any longer
    return manifest, buffers
