"""The frames on the pipes between the prober and its supervisor: a kind, a length and a payload."""

from __future__ import annotations

import enum
import struct

HEADER = struct.Struct("!BI")


class FrameKind(enum.IntEnum):
    """The supervisor sends SETTINGS once and then plans. Each plan gets one of the other kinds as its answer."""

    SETTINGS = 1
    PLAN = 2
    REPORT = 3
    REJECTED = 4  # the plan is invalid, and the prober continues
    FAILED = 5  # the prober is exiting


def frame(kind: FrameKind, payload: bytes) -> bytes:
    """Return the bytes to write to the pipe."""
    return HEADER.pack(kind, len(payload)) + payload
