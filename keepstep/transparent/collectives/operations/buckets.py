"""The results of DDP's buckets on a GPU, which the log leaves in DDP's own memory."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from keepstep import gpu_waits
from keepstep.system.host_memory import has_room_for_copies
from keepstep.worker.process.cuda_graphs import select_gpu
from keepstep.worker.tensors.checksums import as_bytes


def _word_sum(data: Tensor) -> Tensor:
    """Sum the 64-bit words of aligned bytes, in any order.

    It runs for each bucket of each step. Unlike a `ChecksumPlan`, it takes one kernel and no memory, unless the size is odd.
    """
    whole_bytes = data.numel() // 8 * 8
    if whole_bytes == data.numel():
        return data.view(torch.int64).sum()
    return data[:whole_bytes].view(torch.int64).sum() + data[whole_bytes:].sum()


class BucketResult(NamedTuple):
    """A bucket that has received its result. Clipping or the next backward pass may overwrite it."""

    data: Tensor
    checksum: Tensor

    @classmethod
    def of(cls, bucket: Tensor) -> BucketResult:
        """Checksum the bucket on the current stream. Version counters would miss some writes."""
        data = as_bytes(bucket.detach())
        return cls(data, _word_sum(data))

    def is_intact(self) -> bool:
        """Return whether the bucket still holds the result."""
        select_gpu(self.data.device)
        return bool(_word_sum(self.data) == self.checksum)

    def to_host(self) -> Tensor | None:
        """Return the result's bytes, or None if they are overwritten or the host has no room for them."""
        if not has_room_for_copies(self.data.nbytes):
            return None
        copy = gpu_waits.to_host(self.data)
        with gpu_waits.watched():
            expected = self.checksum.item()
        return copy if _word_sum(copy).item() == expected else None
