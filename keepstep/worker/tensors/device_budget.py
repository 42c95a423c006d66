"""The GPU memory that Keepstep may use: half of what the script leaves free at its peak."""

from __future__ import annotations

import functools
import math
import time
import weakref

import torch
from torch import Tensor

MINIMUM_BYTES = 8 << 20
_SHARE = 0.5
# The allocator caches whatever is free. A script that reserves more than this factor of its peak can do with less.
_FRAGMENTATION = 1.1
_READING_LASTS_S = 1.0
_UPDATES_BEFORE_PEAK = 1  # the optimizer's state only exists in the second step


class DeviceBudget:
    """The budget of one GPU. It is minimal until a whole step has shown the script's peak."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._granted_bytes = MINIMUM_BYTES
        self._held: dict[object, int] = {}  # the size of each buffer
        self._steps = 0
        self._allocated_bytes = self._reserved_bytes = 0  # the peaks, which a script may reset
        self._read_s = -math.inf

    @property
    def size_bytes(self) -> int:
        """What Keepstep may allocate besides the buffers that it holds."""
        return max(0, self._granted_bytes - sum(self._held.copy().values()))

    def step_ended(self) -> None:
        """Call before each update of a live rank."""
        self._steps += 1
        now_s = time.monotonic()
        if self._steps <= _UPDATES_BEFORE_PEAK or now_s - self._read_s < _READING_LASTS_S:
            return
        self._read_s, statistics = now_s, torch.cuda.memory_stats_as_nested_dict(self._device)
        allocated, reserved = (statistics[name]["all"] for name in ("allocated_bytes", "reserved_bytes"))
        self._allocated_bytes = max(self._allocated_bytes, allocated["peak"])
        self._reserved_bytes = max(self._reserved_bytes, reserved["peak"])
        free_bytes, total_bytes = torch.cuda.mem_get_info(self._device)
        limit_bytes = total_bytes * torch.cuda.get_per_process_memory_fraction(self._device)
        capacity_bytes = min(free_bytes + reserved["current"], limit_bytes)
        needed_bytes = min(self._reserved_bytes, _FRAGMENTATION * self._allocated_bytes)
        self._granted_bytes = max(MINIMUM_BYTES, int(_SHARE * (capacity_bytes - needed_bytes)))

    def allocate(self, size_bytes: int) -> Tensor | None:
        """Return bytes that count against the budget until they are freed, or None if there is no room. Any thread."""
        if size_bytes > self.size_bytes:
            return None
        try:
            with torch.inference_mode(False):
                buffer = torch.empty(size_bytes, dtype=torch.uint8, device=self._device)
        except torch.OutOfMemoryError:
            return None
        self._held[key := object()] = size_bytes
        weakref.finalize(buffer.untyped_storage(), self._held.pop, key)
        return buffer


@functools.cache
def budget_of(device: torch.device) -> DeviceBudget:
    """Return the budget of a GPU, which all parts of a worker share."""
    return DeviceBudget(device)
