"""`PendingResults`: gives logged NCCL collectives the order that NCCL's stream would.

NCCL runs a group's collectives one after another. So a script may pass one's output to the next, or wait only for
the last. But a logged result reaches the script's tensor later, from a host thread, and no stream knows when.
"""

from __future__ import annotations

import bisect
from collections.abc import Iterable
from typing import NamedTuple

from torch import Tensor

from keepstep.transparent.collectives.operations.calls import CallSummary
from keepstep.transparent.collectives.operations.work import PendingWork


class _Addresses(NamedTuple):
    start: int
    end: int

    @classmethod
    def of(cls, tensor: Tensor) -> _Addresses:
        last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
        start = tensor.data_ptr()
        return cls(start, start + (last + 1) * tensor.element_size())


class PendingResults:
    """The memory that a group's logged collectives have yet to read or write. Used by the thread that trains.

    Attributes:
        latest: The work of the last one. Works complete in order.
    """

    def __init__(self, work: PendingWork) -> None:
        self.latest = work
        self._earlier_of_script: PendingWork | None = None
        self._outputs: list[_Addresses] = []  # sorted; they are disjoint, because an overlapping call waits

    def add(self, work: PendingWork, outputs: Iterable[Tensor]) -> None:
        """Note a collective. The log has copied its inputs, unless they are its outputs."""
        if work is not self.latest:
            self._earlier_of_script = self.latest_of_script()
            self.latest = work
        for output in outputs:
            if _has_memory(output):
                bisect.insort(self._outputs, _Addresses.of(output))

    def latest_of_script(self) -> PendingWork | None:
        """Return the last work that is not one of DDP's buckets, for each of which DDP waits itself.

        Only DDP gets the future of an incomplete work.
        """
        return self._earlier_of_script if self.latest.has_future else self.latest

    def overlaps(self, call: CallSummary) -> bool:
        """Return whether a call must wait for `latest`."""
        return _overlaps(call, self._outputs)


def uses_memory_of(call: CallSummary, tensors: Iterable[Tensor]) -> bool:
    """Return whether a call may read or write a part of `tensors`."""
    return _overlaps(call, sorted(_Addresses.of(tensor) for tensor in tensors if _has_memory(tensor)))


def _overlaps(call: CallSummary, ranges: list[_Addresses]) -> bool:
    """The ranges must be sorted and disjoint."""
    for tensor in filter(_has_memory, (*call.outputs, *call.inputs)):
        used = _Addresses.of(tensor)
        following = bisect.bisect_left(ranges, (used.end,))
        if following and ranges[following - 1].end > used.start:
            return True
    return call.is_sparse


def _has_memory(tensor: Tensor) -> bool:
    return not tensor.is_sparse and tensor.numel() > 0
