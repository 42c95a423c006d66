"""The record of this process's waits for its GPU, from which a recovery learns that one does not end.

A launch, a copy or an allocation can block inside the driver, so the waiting thread cannot keep its own deadline.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

import torch

from keepstep import clock

_CHUNK_BYTES = 64 << 20
_SLOW_COPY_BYTES_PER_S = 250e6  # to pageable memory, on a node whose ranks all copy at once

_started_s: dict[object, float] = {}


def has_one_queue() -> bool:
    """Return whether all streams share one hardware queue, so that none can pass a blocked one."""
    return os.environ.get("CUDA_DEVICE_MAX_CONNECTIONS", "").strip() == "1"


@contextlib.contextmanager
def watched(copied_bytes: int = 0) -> Iterator[None]:
    """Mark a block that is brief unless the GPU is blocked. It must not wait for storage or for peers.

    Args:
        copied_bytes: The size of copies that cannot use `to_host`. The time for them does not count.
    """
    key = object()
    _started_s[key] = clock.running_s() + copied_bytes / _SLOW_COPY_BYTES_PER_S
    try:
        yield
    finally:
        del _started_s[key]


def to_host(data: torch.Tensor) -> torch.Tensor:
    """Return a flat uint8 tensor in host memory. Each chunk is one wait, so its size does not matter to a deadline."""
    if data.is_cpu:
        return data
    host = torch.empty_like(data, device="cpu")
    for target, source in zip(host.split(_CHUNK_BYTES), data.split(_CHUNK_BYTES), strict=True):
        with watched():
            target.copy_(source)
    return host


def longest_s() -> float:
    """Return the age of the oldest watched block that is still running, or 0."""
    now_s = clock.running_s()
    return now_s - min([now_s, *_started_s.copy().values()])
