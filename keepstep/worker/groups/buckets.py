"""The process group of DDP's reducer, which learns the bucket layout and can impose one.

After its first backward pass, a reducer rebuilds its buckets in the order of rank 0's gradients, which it broadcasts.
Ranks with different layouts would sum unrelated gradients, and a changed layout would round differently.
"""

from __future__ import annotations

from typing import Any

from torch import Tensor

from keepstep.worker.groups.forwarding import ForwardingGroup
from keepstep.worker.groups.work import DoneWork

BucketLayout = list[list[int]]
_LAYOUT_PARTS = 2  # the parameters' order with the number of buckets, then the buckets' sizes


class BucketGroup(ForwardingGroup):
    """The group of one reducer, with the same ranks as `group`. Each mode adds its way of communicating.

    Attributes:
        layout: The layout that the ranks have agreed on. The next rebuild uses it without communicating.
    """

    def __init__(self, group: ForwardingGroup) -> None:
        super().__init__(group.getGroupName(), group.getRank(), group.size())
        self.backend_name = group.backend_name
        self.layout: BucketLayout | None = None
        self._parts: BucketLayout = []  # received so far in the current rebuild

    def broadcast(self, tensors: list[Tensor], options: Any) -> DoneWork:  # type: ignore[override]
        """Provide the next part of the layout. A reducer broadcasts nothing else."""
        # If this raises, the reducer abandons the rebuild, and its next one begins with the first part.
        parts = self._parts
        self._parts = []
        self._fill_part(len(parts), tensors, options)
        parts.append(tensors[0].tolist())
        if len(parts) < _LAYOUT_PARTS:
            self._parts = parts
        else:
            self._accept_layout(parts)
        return DoneWork(tensors)

    def _fill_part(self, index: int, tensors: list[Tensor], options: Any) -> None:
        """Write part `index` of the layout into the broadcast's only tensor."""
        raise NotImplementedError

    def _accept_layout(self, layout: BucketLayout) -> None:
        self.layout = layout
