"""The results of DDP's buckets on a GPU, which the log leaves in DDP's own memory."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from keepstep.inputs.host_memory import has_room_for_copies
from keepstep.worker.tensors.checksums import as_bytes


class BucketResult(NamedTuple):
    """A bucket that has received its result. Clipping or the next backward pass may overwrite it."""

    data: Tensor
    checksum: Tensor

    @classmethod
    def of(cls, bucket: Tensor) -> BucketResult:
        """Checksum the bucket on the current stream. Version counters would miss some writes."""
        data = as_bytes(bucket.detach())
        return cls(data, _checksum(data))

    def is_intact(self) -> bool:
        """Return whether the bucket still holds the result."""
        torch.cuda.set_device(self.data.device)  # a new thread would create a context on GPU 0
        return bool(_checksum(self.data) == self.checksum)

    def to_host(self) -> Tensor | None:
        """Return the result's bytes, or None if they are overwritten or the host has no room for them."""
        if not has_room_for_copies(self.data.nbytes):
            return None
        copy = self.data.cpu()
        return copy if _checksum(copy).item() == self.checksum.item() else None


def _checksum(data: Tensor) -> Tensor:
    """Sum the 64-bit words. It takes one kernel and no memory, unless the size is odd."""
    whole_bytes = data.numel() // 8 * 8
    total = data[:whole_bytes].view(torch.int64).sum()
    return total if whole_bytes == data.numel() else total + data[whole_bytes:].sum()
