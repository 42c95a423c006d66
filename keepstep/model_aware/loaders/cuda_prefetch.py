"""Copy a rank's buffers to the host within the commit barrier's wait, so that its record needs no second one."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from keepstep.worker.groups.cuda_work import DeviceWork
from keepstep.worker.groups.nccl import NcclFabric
from keepstep.worker.tensors.tensor_bytes import StartedCopy, read_from


class BufferPrefetch:
    """Prefetches the buffers that the previous barrier read from the device.

    If that barrier read other device tensors too, nothing is prefetched: their blocking copy includes the buffers.

    Args:
        buffers: Returns the buffers that belong in the record, by name.
    """

    def __init__(self, buffers: Callable[[], Mapping[str, Tensor]]) -> None:
        self._buffers = buffers
        self._names: set[str] = set()

    def synchronize(self, fabric: NcclFabric, works: Iterable[Any]) -> StartedCopy | None:
        """Like `fabric.synchronize`, and return the copy that the wait has covered, if there is one."""
        works = list(works)
        names, self._names = self._names, set()
        copy = None

        def start() -> None:
            nonlocal copy
            tensors = [
                one
                for name, one in self._buffers().items()
                if name in names and one.device == fabric.device and one.layout is torch.strided
            ]
            if tensors:
                with contextlib.suppress(torch.OutOfMemoryError):
                    copy = StartedCopy(tensors)

        # The stream does not wait for a gloo operation, which may still write to a buffer.
        ordered = all(work is None or isinstance(work, DeviceWork) for work in works)
        fabric.synchronize(works, start if names and ordered else None)
        return copy

    @contextlib.contextmanager
    def reading(self, copy: StartedCopy | None) -> Iterator[None]:
        """Use `copy` for the record that the block writes, and learn what to prefetch next."""
        with read_from(copy) as requested:
            yield
        if requested:
            names = {id(one): name for name, one in self._buffers().items()}
            if all(id(one) in names for one in requested):
                self._names = {names[id(one)] for one in requested}
