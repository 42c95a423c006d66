"""The GPU memory that Keepstep may use: half of what the script leaves free at its peak.

A buffer that lasts while the script runs must count against the budget, and needs a fallback. A temporary, which is
freed before the script continues, has at most `piece_bytes`. A reserve keeps room for those.
"""

from __future__ import annotations

import contextlib
import functools
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from keepstep.patching.pytorch import torch_patches
from keepstep.worker.process.cuda_graphs import has_captured

MINIMUM_BYTES = 8 << 20
_SHARE = 0.5
_MAX_RESERVE_BYTES = 128 << 20
_PIECES = 4  # temporaries that may exist at once
_MIN_PIECE_BYTES = 1 << 20
# The allocator caches whatever is free. A script that reserves more than this factor of its peak can do with less.
_FRAGMENTATION = 1.1
_UPDATES_BEFORE_PEAK = 1  # the optimizer's state only exists in the second step

_training_budgets: list[DeviceBudget] = []  # of the GPUs on which a step has ended


class DeviceBudget:
    """The budget of one GPU. It is minimal until a whole step has shown the script's peak."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._granted_bytes = MINIMUM_BYTES
        self._reserve_bytes = MINIMUM_BYTES
        self._lock = threading.RLock()
        self._counted_bytes = 0
        self._freed: list[int] = []  # the sizes of buffers that are still counted
        self._steps = 0
        self._allocated_bytes = self._reserved_bytes = 0  # the peaks, which a script may reset
        self._read_in_second: int | None = None

    @property
    def size_bytes(self) -> int:
        """What Keepstep may allocate besides the buffers that it holds."""
        return max(0, self._granted_bytes - self._held_bytes())

    @property
    def piece_bytes(self) -> int:
        """The size of the largest temporary. Larger work is done in pieces."""
        room_bytes = self._granted_bytes + self._reserve_bytes - self._held_bytes()
        return max(_MIN_PIECE_BYTES, room_bytes // _PIECES)

    @property
    def short_lived_bytes(self) -> int:
        """Like `size_bytes`, for copies that are freed before the script continues. They get half of the reserve."""
        return max(0, self._granted_bytes + self._reserve_bytes // 2 - self._held_bytes())

    def step_ended(self) -> None:
        """Call before each update of a live rank."""
        if not self._steps:
            _training_budgets.append(self)
        self._steps += 1
        # All ranks wait for one that reads. They share the wall clock, so they mostly read in the same step.
        second = int(time.time())
        if self._steps <= _UPDATES_BEFORE_PEAK or second == self._read_in_second:
            return
        self._read_in_second = second
        reserved_bytes = self.note_peaks()
        free_bytes, total_bytes = torch.cuda.mem_get_info(self._device)
        limit_bytes = total_bytes * torch.cuda.get_per_process_memory_fraction(self._device)
        capacity_bytes = min(free_bytes + reserved_bytes, limit_bytes)
        needed_bytes = min(self._reserved_bytes, _FRAGMENTATION * self._allocated_bytes)
        if has_captured():  # a graph's memory counts as free between its replays, but nothing else can use it
            needed_bytes = max(needed_bytes, reserved_bytes)
        share_bytes = int(_SHARE * (capacity_bytes - needed_bytes))
        self._reserve_bytes = max(MINIMUM_BYTES, min(_MAX_RESERVE_BYTES, share_bytes // 4))
        self._granted_bytes = max(MINIMUM_BYTES, share_bytes - self._reserve_bytes)

    def note_peaks(self) -> int:
        """Remember the allocator's peaks, and return the bytes that it has reserved now."""
        statistics = torch.cuda.memory_stats_as_nested_dict(self._device)
        reserved = statistics["reserved_bytes"]["all"]
        self._allocated_bytes = max(self._allocated_bytes, statistics["allocated_bytes"]["all"]["peak"])
        self._reserved_bytes = max(self._reserved_bytes, reserved["peak"])
        return int(reserved["current"])

    def allocate(self, size_bytes: int) -> Tensor | None:
        """Return bytes that count against the budget until they are freed, or None if there is no room. Any thread."""
        if size_bytes > self.size_bytes:
            return None
        try:
            with torch.inference_mode(False):
                buffer = torch.empty(size_bytes, dtype=torch.uint8, device=self._device)
        except torch.OutOfMemoryError:
            return None
        return self.count(buffer)

    def count(self, buffer: Tensor) -> Tensor:
        """Count a new tensor against the budget until it is freed, and return it."""
        with self._lock:
            self._counted_bytes += buffer.nbytes
        # A finalizer can run while its thread holds the lock, so it only appends.
        weakref.finalize(buffer.untyped_storage(), self._freed.append, buffer.nbytes)
        return buffer

    def _held_bytes(self) -> int:
        with self._lock:
            while self._freed:
                self._counted_bytes -= self._freed.pop()
            return self._counted_bytes


@functools.cache
def budget_of(device: torch.device) -> DeviceBudget:
    """Return the budget of a GPU, which all parts of a worker share."""
    return DeviceBudget(device)


@functools.cache
def watch_peak_resets() -> None:
    """Read the peaks before the script resets them.

    Many loops do that whenever they log, which would hide every peak in an update or a validation.
    """
    for module in (torch.cuda, torch.accelerator):
        if (original := getattr(module, "reset_peak_memory_stats", None)) is not None:
            torch_patches.assign_everywhere(original, _noting_peaks_first(original))


def _noting_peaks_first(original: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(original)
    def reset_peak_memory_stats(*args: Any, **kwargs: Any) -> None:
        for budget in _training_budgets:
            budget.note_peaks()
        original(*args, **kwargs)

    return reset_peak_memory_stats


def budgeted_copy(tensor: Tensor) -> Tensor:
    """Return a detached copy. That of a plain, dense GPU tensor is on the host if the budget has no room."""
    tensor = tensor.detach()
    if not tensor.is_cuda or type(tensor) is not Tensor or tensor.layout is not torch.strided:
        return tensor.clone()
    budget = budget_of(tensor.device)
    if tensor.nbytes <= budget.size_bytes:
        with contextlib.suppress(torch.OutOfMemoryError):
            return budget.count(tensor.clone())
    return tensor.cpu()


def budgeted_contiguous(tensor: Tensor) -> Tensor:
    """Like `contiguous()`, for a short-lived result. A copy is on the host if the budget has no room."""
    if not tensor.is_cuda or tensor.is_contiguous() or type(tensor) is not Tensor:
        return tensor.contiguous()
    budget = budget_of(tensor.device)
    if tensor.nbytes <= budget.short_lived_bytes:
        with contextlib.suppress(torch.OutOfMemoryError):
            return budget.count(tensor.contiguous())
    # A transfer that also reorders the elements would use a temporary on the GPU.
    return tensor.cpu().contiguous()
