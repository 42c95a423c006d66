"""Converts timestamps to and from ages, since `clock.running_s` is not comparable across processes.

The sender writes a timestamp as a negative offset from its current time, and the receiver adds its own
current time. The network delay (milliseconds) is ignored.
"""

from __future__ import annotations

import dataclasses
from typing import Any

_TIMESTAMP_FIELD = "first_evidence_s"


def to_relative_time(message: Any, now_s: float) -> Any:
    """Return the message with its timestamp made relative to the sender's `now_s`."""
    timestamp = getattr(message, _TIMESTAMP_FIELD, None)
    return (
        message
        if timestamp is None
        else dataclasses.replace(message, **{_TIMESTAMP_FIELD: min(0.0, timestamp - now_s)})
    )


def to_local_time(message: Any, now_s: float) -> Any:
    """Return the message with its timestamp on the receiver's clock. Future times are clamped to `now_s`."""
    age = getattr(message, _TIMESTAMP_FIELD, None)
    return (
        message if age is None else dataclasses.replace(message, **{_TIMESTAMP_FIELD: now_s + min(0.0, age)})
    )
