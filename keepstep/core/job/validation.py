"""Detect impossible reports, such as an unknown rank, a future generation or a negative size.

Unlikely values are accepted. The caller decides what to do about the sender.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Iterable
from typing import Any

from keepstep.core.events import StateDescribed
from keepstep.core.types import StatePart

MOST_STEPS = 1 << 53  # the largest integer that every JSON parser represents exactly
MOST_BYTES = 1 << 60
MOST_HELD_BYTES = 1 << 48  # per rank; more than a process can address
MOST_SECONDS = 1e9
# Upper bounds by field name.
_NUMBERS: dict[str, float] = {
    **dict.fromkeys(("step", "published", "recomputed", "target"), MOST_STEPS),
    **dict.fromkeys(("bytes", "free_bytes"), MOST_BYTES),
    **dict.fromkeys(("connect_s", "vote_s", "transfer_s", "seconds"), MOST_SECONDS),
}
_OF_SEVERAL: dict[str, float] = {"steps": MOST_STEPS, "connected_s": MOST_SECONDS, "voted_s": MOST_SECONDS}
_SHOWN = 80  # characters of a name


@functools.cache
def _limits(kind: type) -> tuple[list[tuple[str, float]], list[tuple[str, float]]]:
    """Return the limits that apply to this type of report."""
    fields = {field.name: str(field.type) for field in dataclasses.fields(kind)}
    numbers = [(name, most) for name, most in _NUMBERS.items() if name in fields]
    # Other messages use these names for fields that are not per-worker mappings.
    of_several = [(name, most) for name, most in _OF_SEVERAL.items() if "Mapping" in fields.get(name, "")]
    return numbers, of_several


def doubt(report: Any, *, world_size: int, newest: int | None) -> str | None:
    """Return why a report is impossible, or None. `newest` is the newest announced generation, if known."""
    generation = getattr(report, "generation", None)
    if isinstance(
        generation, int
    ):  # an announcement holds a `Generation` instead, and its sender is checked elsewhere
        if generation < 0:
            return f"there is no generation {generation}"
        if newest is not None and generation > newest:
            return f"generation {generation} was never announced, the newest is {newest}"
    rank = getattr(report, "rank", None)
    if rank is not None and not 0 <= rank < world_size:
        return f"there is no rank {rank} with world size {world_size}"
    kind: type = type(report)
    numbers, of_several = _limits(kind)
    for name, most in numbers:
        value = getattr(report, name)
        if value is not None and not 0 <= value <= most:
            return f"{name} cannot be {value}"
    for name, most in of_several:
        told = getattr(report, name)
        if not told or (min(told.values()) >= 0 and max(told.values()) <= most):
            continue
        for worker, value in told.items():
            if not 0 <= value <= most:
                return f"{name} of worker {worker} cannot be {value}"
    return _doubt_state(report.parts) if isinstance(report, StateDescribed) else None


def _doubt_state(parts: Iterable[StatePart]) -> str | None:
    held_bytes = 0
    for part in parts:
        held_bytes += part.bytes
        sizes = (
            ("tensors", part.tensors),
            ("bytes", part.bytes),
            *part.dtypes.items(),
            *part.largest.items(),
        )
        for name, value in sizes:
            if not 0 <= value <= MOST_HELD_BYTES:
                return f"{name[:_SHOWN]} of the part {part.part[:_SHOWN]!r} cannot be {value}"
        if max(part.largest.values(), default=0) > part.bytes:
            return f"a tensor of the part {part.part[:_SHOWN]!r} cannot be larger than the whole part"
    return None if held_bytes <= MOST_HELD_BYTES else f"one rank cannot hold {held_bytes} bytes"
