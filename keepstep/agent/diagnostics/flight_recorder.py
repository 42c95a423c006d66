"""Reads the flight recorders of this node's workers. Memory is copied first and parsed later.

A worker may have no flight recorder, for example with an older library or when shared memory is full.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from keepstep.errors import WireError
from keepstep.wire.memory.flight_recorder import (
    FlightRecorder,
    GroupLog,
    RecordedCall,
    flight_recorder_path,
    read,
)

# Per group, how many of the latest calls and of the older unfinished calls are sent to the controller.
REPORTED_CALLS = 16
REPORTED_OPEN_CALLS = 16


class FlightRecorders:
    """Opens flight recorders on demand. `segment_path` returns a worker's segment path, or None if it is
    gone.
    """

    def __init__(self, segment_path: Callable[[int], str | None]) -> None:
        self._segment_path = segment_path
        self._opened: dict[int, FlightRecorder] = {}

    def copy(self, worker: int) -> bytes:
        """Return a snapshot of a worker's flight recorder, or empty bytes if it has none."""
        recorder = self._opened.get(worker) or self._open(worker)
        return recorder.copy() if recorder is not None else b""

    def forget_all_but(self, workers: set[int]) -> None:
        """Unmap the flight recorders of all other workers."""
        for number in [number for number in self._opened if number not in workers]:
            self._opened.pop(number).close()

    def _open(self, worker: int) -> FlightRecorder | None:
        path = self._segment_path(worker)
        if path is None:
            return None
        try:
            recorder = FlightRecorder.open(flight_recorder_path(path))
        except (OSError, WireError):
            return None
        self._opened[worker] = recorder
        return recorder


def monotonic_offset_s() -> float:
    """Return the offset that converts CLOCK_MONOTONIC time to Unix time."""
    return time.time() - time.monotonic()


def detailed_groups(raw: bytes, offset_s: float) -> list[dict[str, Any]]:
    """Return every group with all its recorded calls, for a human-readable file."""
    return [
        {
            "group": log.label,
            "size": log.size,
            "rank_in_group": log.group_rank,
            "identity": log.identity,
            "calls": [_call_details(call, offset_s) for call in log.calls],
        }
        for log in read(raw)
    ]


def for_comparison(raw: bytes, generation: int) -> list[dict[str, Any]]:
    """Return the call counts and latest calls of one generation, which the controller compares across ranks."""
    return [_group_brief(log, generation) for log in read(raw)]


def _group_brief(log: GroupLog, generation: int) -> dict[str, Any]:
    calls = [call for call in log.calls if call.generation == generation]
    newest = calls[-REPORTED_CALLS:]
    unfinished = [call for call in calls[:-REPORTED_CALLS] if _is_open(call)][:REPORTED_OPEN_CALLS]
    oldest = next((call for call in calls if _is_open(call) and call.peer is None), None)
    return {
        "identity": log.identity,
        "label": log.label,
        "size": log.size,
        "group_rank": log.group_rank,
        "entered": log.entered(generation),
        "usual_s": None if oldest is None else _usual_s(log, oldest),
        "calls": [
            [call.sequence, call.operation, call.bytes, _is_open(call), call.peer]
            for call in (*unfinished, *newest)
        ],
    }


def _usual_s(log: GroupLog, pending: RecordedCall) -> float | None:
    """Return the longest time of the completed calls with this operation and at least half the size."""
    similar = (
        call for call in log.calls if call.operation == pending.operation and 2 * call.bytes >= pending.bytes
    )
    return max(
        ((call.ended_ns - call.entered_ns) / 1e9 for call in similar if not _is_open(call)), default=None
    )


def _is_open(call: RecordedCall) -> bool:
    return call.failed or not call.ended_ns


def _call_details(call: RecordedCall, offset_s: float) -> dict[str, Any]:
    details: dict[str, Any] = {
        "sequence": call.sequence,
        "operation": call.operation,
        "bytes": call.bytes,
        "generation": call.generation,
        "entered_s": round(call.entered_ns / 1e9 + offset_s, 6),
        "state": "failed" if call.failed else "ended" if call.ended_ns else "not seen to end",
    }
    if call.ended_ns:
        details["lasted_s"] = round((call.ended_ns - call.entered_ns) / 1e9, 6)
    if call.peer is not None:
        details["peer"] = call.peer
    return details
