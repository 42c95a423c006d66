"""Recreate, during a recovery, the NCCL communicators that batched sends depend on.

All ranks of a group must take part in its first operation, but later batches may involve only some of them.
After a recovery such a batch could be the first operation, and would wait forever for the other ranks.
With PyTorch's rewritten backend that holds for every group; see `NcclRequest.needs_eager_setup`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import torch.distributed as dist

from keepstep.worker.groups.cuda_group import NcclGroup

if TYPE_CHECKING:
    from keepstep.model_aware.session import ModelAwareSession

_KNOWN = "batched-sends/known"  # set by the ranks that survived


class EagerSetup:
    """Tracks the groups on which any rank has used batched sends. If no rank survives, any group may need them."""

    def __init__(self, session: ModelAwareSession) -> None:
        self._session = session
        self._keys: set[str] = set()

    def remember(self) -> None:
        """Call before the inner groups are dropped."""
        groups = list(self._groups())
        self._keys.update(key for key, inner in groups if inner.has_batched_sends)
        if groups and self._session.machine.has_state:
            self._keys.add(_KNOWN)

    def publish(self, store: dist.Store) -> None:
        """Call before the members meet, so that all of them read the same keys afterwards."""
        for key in self._keys:
            store.set(key, "1")

    def create_communicators(self, store: dist.Store) -> None:
        """Call once all groups are connected. Raises RuntimeError, or what the store raises."""
        for key, inner in self._groups():
            if inner.needs_eager_setup or store.check([key]) or not store.check([_KNOWN]):
                self._keys.add(key)
                inner.create_communicator()

    def _groups(self) -> Iterator[tuple[str, NcclGroup]]:
        """In creation order, which is the same on all ranks. In a group of two, a batch involves both."""
        for group in self._session.groups:
            inner: object = group.inner
            if isinstance(inner, NcclGroup) and group.size() > 2:
                yield f"batched-sends/{group.short_key}", inner
