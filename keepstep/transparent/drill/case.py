"""A drill's case: everything that it takes from the rank, and how the rank's `StateServer` offers it.

A drill begins with a note that says how much memory it can use. Its key is the drill's purpose: `CHECK`, `CACHES`, or
the kind of long step segment to repeat. Three offers follow. `NEEDS` says
how much memory the rank uses. `START` holds the tensors right after an update, or the rank's mirror if it has no
replica. `SEGMENTS` holds the drill's plan, the snapshots, and the collectives, batches and losses of the next
segments. What the plan's scope does not need is left out.
"""

from __future__ import annotations

import json
import mmap
import ssl
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass

from keepstep.core.drill_budget import DrillPlan, DrillScope, mebibytes
from keepstep.core.repeated_step import StepValues
from keepstep.errors import KeepstepError
from keepstep.transparent.drill import room
from keepstep.transparent.drill.outcome import log
from keepstep.transparent.drill.recording import DrilledCollective
from keepstep.transparent.records import CommitRecord, RecordCodec
from keepstep.wire import codec
from keepstep.wire.memory.step_values import pack_step_values, unpack_step_values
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
CHECK, CACHES = "check", "caches"
OFFER_TIMEOUT_S = 1800.0  # for one request
COPY_TIMEOUT_S = 600.0
# The rank's refusal if its two snapshots have different roots. That is common early on, and the drill asks again.
ADOPTED_MEANWHILE = "the census adopted more state meanwhile"
# It also asks again after this refusal, which it sees if it was slow to confirm a complete copy.
GAVE_UP = "the rank had stopped waiting for the copy"
MISSED = "no long step came before the recording had reached its limit"
MAX_REQUESTS = 5
_REFUSAL = "refusal"  # in place of the manifest's lineage


class NoCaseError(KeepstepError):
    """The rank could not provide a case this time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """The rank's records at two commit points, its tensors after the first, and the collectives in between.

    `values` has the batches and losses of each segment. Unless the plan repeats steps, both records are of the same commit point.
    """

    plan: DrillPlan
    welcome: Welcome
    first: CommitRecord
    last: CommitRecord
    manifest: TransferManifest
    tensors: list[memoryview]
    calls: list[DrilledCollective]
    values: list[StepValues]


def pack_segments(
    step: int,
    plan: DrillPlan,
    welcome: Welcome,
    records: Sequence[memoryview],
    calls: Sequence[DrilledCollective],
    values: Sequence[StepValues],
) -> tuple[TransferManifest, list[memoryview]]:
    """Return the `SEGMENTS` offer for the two encoded `records`, the first of which is of commit point `step`."""
    distinct = {id(output): output for call in calls for output in call.outputs}
    numbers = {key: number for number, key in enumerate(distinct)}
    rows = [
        [call.channel, call.op, call.inputs, [numbers[id(output)] for output in call.outputs]]
        for call in calls
    ]
    index = json.dumps(
        {
            "scope": plan.scope,
            "reason": plan.reason,
            "kinds": plan.segment_kinds,
            "calls": rows,
            "values": [pack_step_values(segment).hex() for segment in values],
        }
    ).encode()
    # The server takes the address of writable buffers only.
    buffers = [memoryview(bytearray(part)) for part in (index, codec.encode(welcome))]
    buffers += [*records, *distinct.values()]
    specs = tuple(TensorSpec(str(i), "uint8", (data.nbytes,), data.nbytes) for i, data in enumerate(buffers))
    return TransferManifest(tensors=specs, values=b"", step=step, lineage=""), buffers


def pack_no_tensors(step: int) -> tuple[TransferManifest, list[memoryview]]:
    """Return the `START` offer of a drill that only warms up."""
    return TransferManifest(tensors=(), values=b"", step=step, lineage=""), []


def pack_needs(step: int) -> tuple[TransferManifest, list[memoryview]]:
    """Return the `NEEDS` offer of this process."""
    return TransferManifest(tensors=(), values=b"%d" % room.own_bytes(peak=True), step=step, lineage=""), []


def pack_refusal(step: int, reason: str) -> tuple[TransferManifest, list[memoryview]]:
    """Return what a rank offers in place of a `START` or `SEGMENTS` that it cannot provide."""
    return TransferManifest(tensors=(), values=reason.encode(), step=step, lineage=_REFUSAL), []


def download(
    address: str, token: str, records: RecordCodec, tls: ssl.SSLContext | None, *, purpose: str = CHECK
) -> Case:
    """Fetch a fresh case from the rank. Raises NoCaseError, TransferError or RestoreError."""
    usable_bytes = room.room_bytes() + room.own_bytes(peak=False)
    notify_source(address, token, purpose, usable_bytes, tls=tls)
    for requests_left in reversed(range(MAX_REQUESTS)):
        try:
            manifest, tensors = _fetch(address, token, START, tls)
            _, buffers = _fetch(address, token, SEGMENTS, tls)
            break
        except (NoCaseError, TransferError) as error:
            # A rank stops waiting for a drill that makes no progress, and is more patient the next time.
            if not requests_left or (
                isinstance(error, NoCaseError) and str(error) not in (ADOPTED_MEANWHILE, GAVE_UP, MISSED)
            ):
                raise
            log(f"asking again: {error}")
            tensors = []
    index, welcome, first, last = map(bytes, buffers[:4])
    contents = json.loads(index)
    outputs = buffers[4:]
    calls = [
        DrilledCollective(channel, op, inputs, [outputs[number] for number in numbers])
        for channel, op, inputs, numbers in contents["calls"]
    ]
    return Case(
        plan=DrillPlan(DrillScope(contents["scope"]), contents["reason"], tuple(contents["kinds"])),
        welcome=codec.decode(welcome),
        first=records.decode(first),
        last=records.decode(last),
        manifest=manifest,
        tensors=tensors,
        calls=calls,
        values=[unpack_step_values(bytes.fromhex(segment)) for segment in contents["values"]],
    )


def _await_offer(address: str, token: str, key: str, tls: ssl.SSLContext | None) -> TransferManifest:
    """Wait for an offer, which may be hours away if segments are long. The spare enforces the drill's deadline."""
    while True:
        asked_s = time.monotonic()
        try:
            return fetch_manifest(address, token, key, OFFER_TIMEOUT_S, tls=tls)
        except TransferError:
            if time.monotonic() - asked_s < OFFER_TIMEOUT_S / 2:  # so it was no timeout
                raise


def _fetch(
    address: str, token: str, key: str, tls: ssl.SSLContext | None
) -> tuple[TransferManifest, list[memoryview]]:
    """Download an offer, if that leaves room for this process to grow as large as the rank."""
    manifest = _await_offer(address, token, key, tls)
    held = None
    size = mebibytes(manifest.state_bytes)
    try:
        if manifest.lineage == _REFUSAL:
            raise NoCaseError(manifest.values.decode(errors="replace"))
        needs = fetch_manifest(address, token, NEEDS, COPY_TIMEOUT_S, tls=tls)
        growth_bytes = max(0, int(needs.values) - room.own_bytes(peak=False))
        purpose = f"running the script with a copy of {size} from the rank"
        if why := room.why_no_room(manifest.state_bytes + growth_bytes, purpose, "the spare's node"):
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
    finally:
        notify_source(address, token, key, held, tls=tls)  # the rank need not wait any longer
    return manifest, buffers
