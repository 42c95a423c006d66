"""Turn tensors into transfer buffers.

Contiguous tensors are used in place. Any other tensor costs a contiguous copy on its own device.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch

from keepstep.worker.tensors.buffers import is_viewable, memory_of, view
from keepstep.worker.transfer.pinned import Buffer, DeviceBuffer


def outgoing(tensor: torch.Tensor, name: str = "tensor") -> Buffer:
    """Return a source buffer for the tensor: its own memory, or a contiguous copy made now."""
    if is_viewable(tensor):
        return memory_of(tensor)
    if tensor.is_cuda:
        return DeviceBuffer(tensor.detach().resolve_conj().resolve_neg().contiguous())
    return view(tensor.detach().to("cpu").resolve_conj().resolve_neg().contiguous(), name)


def _is_dense_cuda(tensor: torch.Tensor) -> bool:
    return tensor.is_cuda and tensor.is_contiguous() and not tensor.is_conj() and not tensor.is_neg()


class ReceiveBuffers:
    """A target's buffers: each tensor's own memory, or a staging copy until `commit`."""

    def __init__(self, tensors: Iterable[torch.Tensor]) -> None:
        self.views: list[Buffer] = []
        self._staged: list[tuple[torch.Tensor, torch.Tensor]] = []
        for tensor in tensors:
            if not is_viewable(tensor) and not _is_dense_cuda(tensor):
                device = tensor.device if tensor.is_cuda else "cpu"
                stage = torch.empty(tensor.shape, dtype=tensor.dtype, device=device)
                self._staged.append((tensor.detach(), stage))
                tensor = stage
            self.views.append(DeviceBuffer(tensor) if tensor.is_cuda else memory_of(tensor))

    def commit(self) -> None:
        """Copy the staged data into the tensors and free the staging copies."""
        while self._staged:
            tensor, stage = self._staged.pop()
            tensor.copy_(stage)
