"""Detect impossible reports, such as an unknown rank, a future generation or a negative size.

Unlikely values are accepted. The caller decides what to do about the sender.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Iterable
from typing import Any

from keepstep.core.events import GpuChosen, StateDescribed
from keepstep.core.timeouts import Workload
from keepstep.core.types import StatePart

MAX_STEPS = 1 << 53  # the largest integer that every JSON parser represents exactly
MAX_BYTES = 1 << 60
MAX_RANK_BYTES = 1 << 48  # per rank; more than a process can address
MAX_SECONDS = 1e9
MAX_GPUS = 4096  # of one node
# Upper bounds by field name.
_SCALAR_LIMITS: dict[str, float] = {
    **dict.fromkeys(
        ("step", "clean_step", "published", "recomputed", "target", "replayed", "interval"), MAX_STEPS
    ),
    **dict.fromkeys(("bytes", "free_bytes", "memory_bytes", "step_bytes", "bytes_per_s"), MAX_BYTES),
    **dict.fromkeys(("connect_s", "vote_s", "transfer_s", "seconds", "stall_s"), MAX_SECONDS),
    **dict.fromkeys(("timeout_s", "nccl_retries_s"), MAX_SECONDS),
    **dict.fromkeys(("done", "total"), MAX_STEPS),
    "launcher_gpu_count": MAX_GPUS,
}
_PER_WORKER_LIMITS: dict[str, float] = {
    "steps": MAX_STEPS,
    "connected_s": MAX_SECONDS,
    "voted_s": MAX_SECONDS,
}
_MAX_NAME_CHARS = 80  # characters of a name


@functools.cache
def _limits(kind: type) -> tuple[list[tuple[str, float]], list[tuple[str, float]]]:
    """Return the limits that apply to this type of report."""
    fields = {field.name: str(field.type) for field in dataclasses.fields(kind)}
    numbers = [(name, limit) for name, limit in _SCALAR_LIMITS.items() if name in fields]
    # Other messages use these names for fields that are not per-worker mappings.
    per_worker = [
        (name, limit) for name, limit in _PER_WORKER_LIMITS.items() if "Mapping" in fields.get(name, "")
    ]
    return numbers, per_worker


def why_report_is_impossible(report: Any, *, world_size: int, newest: int | None) -> str | None:
    """Return why a report is impossible, or None. `newest` is the newest announced generation, if known."""
    generation = getattr(report, "generation", None)
    # An announcement holds a `Generation` instead, and its sender is checked elsewhere.
    if isinstance(generation, int):
        if generation < 0:
            return f"there is no generation {generation}"
        if newest is not None and generation > newest:
            return f"generation {generation} was never announced, the newest is {newest}"
    rank = getattr(report, "rank", None)
    if rank is not None and not 0 <= rank < world_size:
        return f"there is no rank {rank} with world size {world_size}"
    kind: type = type(report)
    numbers, per_worker = _limits(kind)
    for name, limit in numbers:
        value = getattr(report, name)
        if value is not None and not 0 <= value <= limit:
            return f"{name} cannot be {value}"
    for name, limit in per_worker:
        values = getattr(report, name)
        if not values or (min(values.values()) >= 0 and max(values.values()) <= limit):
            continue
        for worker, value in values.items():
            if not 0 <= value <= limit:
                return f"{name} of worker {worker} cannot be {value}"
    if isinstance(report, GpuChosen) and not 0 <= report.device_index < len(report.visible) <= MAX_GPUS:
        return f"there is no device {report.device_index} among {len(report.visible)}"
    if isinstance(report, StateDescribed):
        return _validate_state(report.parts) or _validate_workload(report.workload)
    return None


def _validate_workload(workload: Workload) -> str | None:
    for name, value in dataclasses.asdict(workload).items():
        if not 0 <= value <= (MAX_SECONDS if name.endswith("_s") else MAX_RANK_BYTES):
            return f"{name} cannot be {value}"
    return None


def _validate_state(parts: Iterable[StatePart]) -> str | None:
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
            if not 0 <= value <= MAX_RANK_BYTES:
                return (
                    f"{name[:_MAX_NAME_CHARS]} of the part {part.part[:_MAX_NAME_CHARS]!r} cannot be {value}"
                )
        if max(part.largest.values(), default=0) > part.bytes:
            return (
                f"a tensor of the part {part.part[:_MAX_NAME_CHARS]!r} cannot be larger than the whole part"
            )
    return None if held_bytes <= MAX_RANK_BYTES else f"one rank cannot hold {held_bytes} bytes"
