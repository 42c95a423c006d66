"""Choose between the log and a direct launch for each NCCL collective.

The choice is each rank's own, because both put the same operation on the wire. Only a replay differs.
"""

from __future__ import annotations

from collections.abc import Sequence

from keepstep.transparent.collectives.operations.calls import MESSAGES, CollectiveCall
from keepstep.transparent.collectives.operations.log import CollectiveLog
from keepstep.worker.tensors.device_budget import budget_of

MAX_LOGGED_BYTES = 1 << 20  # of a collective other than one of DDP's buckets
MAX_SEGMENT_BYTES = 16 << 20  # of all those in a segment


class Router:
    """Keeps the log for jobs whose survivors can wait for a replacement at little cost: those of replicas only."""

    def __init__(self, log: CollectiveLog) -> None:
        self._log = log
        self._is_replicated: bool | None = None
        self._logged_bytes = 0

    def clear(self) -> None:
        """Start a new segment."""
        self._logged_bytes = 0

    def is_direct(self, calls: Sequence[CollectiveCall], *, is_bucket: bool) -> bool:
        """Return whether calls that are launched together should bypass the log, unless they are replayed."""
        log = self._log
        if self._is_replicated is None and (shards := log.find_shards()):
            self._is_replicated = len(set(shards.values())) == 1
        # A logged result makes the host wait, and a send or a receive may depend on one that it has yet to launch.
        # A replacement may compute other split sizes than the logged ones, and NCCL would hang on those.
        is_unsafe = any(call.name in MESSAGES or call.has_computed_sizes for call in calls)
        if is_unsafe or not (log.is_replayable and self._is_replicated):
            return True
        if not all(call.fits_scratch for call in calls):
            return True
        budget_bytes = budget_of(calls[0].device).size_bytes
        if is_bucket:
            return calls[0].output_bytes > budget_bytes
        size_bytes = sum(call.output_bytes + call.input_bytes * (not call.in_place) for call in calls)
        self._logged_bytes += size_bytes
        return size_bytes > MAX_LOGGED_BYTES or self._logged_bytes > min(MAX_SEGMENT_BYTES, budget_bytes)
