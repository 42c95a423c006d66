"""A low-overhead process group for DDP's reducer, and a fixed bucket layout across recoveries.

The reducer waits in C++ on the inner group's own work, so no Python runs until the commit barrier checks the
buckets. On a GPU, and outside the fast path, calls go through the elastic group.

The reducer rebuilds its buckets after each reset too. The first layout is kept for the whole job, and shared with
workers that join.
"""

from __future__ import annotations

import json
import time
import weakref
from collections.abc import Iterable, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from keepstep.errors import StepInterrupted
from keepstep.model_aware.collectives.process_group import ElasticGroup, byte_count
from keepstep.model_aware.collectives.work import Operation
from keepstep.wire.memory.flight_recorder import CODES
from keepstep.worker.groups.buckets import BucketGroup, BucketLayout
from keepstep.worker.groups.store import AgentStore
from keepstep.worker.tensors.wrappers import find_wrappers, ordinal_of

_ALLREDUCE = CODES["allreduce"]
_CPU = torch.device("cpu")

# Keeps the Python objects alive: the reducer holds only their C++ base.
_groups: weakref.WeakKeyDictionary[DistributedDataParallel, ElasticBucketGroup] = weakref.WeakKeyDictionary()


class ElasticBucketGroup(BucketGroup):
    """A group with the same ranks as `elastic`, for one reducer."""

    def __init__(self, elastic: ElasticGroup) -> None:
        super().__init__(elastic)
        self._elastic = elastic
        self.backend: Any = None  # the inner group's gloo backend: saves a dispatch per bucket

    def getRank(self) -> int:  # noqa: N802 - torch's name
        return self._elastic.getRank()  # a spare gets another rank after its warm-up

    def collective(self, name: str, arguments: tuple[Any, ...]) -> Any:
        return self._elastic.collective(name, arguments)

    def allreduce(self, tensors: Any, options: Any) -> Any:  # type: ignore[override]
        """All-reduce one bucket. Return the inner group's work, whose future fails if a peer is lost."""
        elastic = self._elastic
        registry = elastic.registry
        if not registry.open or (self.backend is None and not self._find_backend()):
            return elastic.collective("allreduce", (tensors, options))
        place = elastic.record_start(_ALLREDUCE, byte_count(tensors))
        try:
            work = self.backend.allreduce(tensors, options)
        except RuntimeError as error:
            return elastic.start_failed("allreduce", (tensors, options), place, error)
        registry.outstanding.append(
            Operation(work, elastic, "allreduce", (tensors,), place, awaited_in_cpp=True)
        )
        registry.waits.handed_ns = time.monotonic_ns()
        return work

    def _fill_part(self, index: int, tensors: list[torch.Tensor], options: Any) -> None:
        """Raises StepInterrupted if the broadcast fails."""
        if self.layout is not None:
            tensors[0].copy_(torch.tensor(self.layout[index]))
            return
        self._elastic.collective("broadcast", (tensors, options)).wait()
        if self._elastic.registry.aborted:
            raise StepInterrupted("the job is recovering; DDP keeps its current buckets")

    def _find_backend(self) -> bool:
        """Look up the gloo backend. Return False if the inner group also has NCCL, or is not connected."""
        inner = self._elastic.inner
        if type(inner) is dist.ProcessGroup:
            self.backend = inner._get_backend(_CPU)
        return self.backend is not None


def install_bucket_groups(modules: Iterable[nn.Module]) -> None:
    """Give the reducer of every DDP wrapper in `modules` an `ElasticBucketGroup`. Resetting a wrapper undoes this."""
    for wrapper in find_wrappers(modules):
        if isinstance(wrapper, DistributedDataParallel) and isinstance(wrapper.process_group, ElasticGroup):
            if wrapper not in _groups:
                _groups[wrapper] = ElasticBucketGroup(wrapper.process_group)
            _groups[wrapper].backend = None  # release the previous generation's backend
            wrapper.reducer._update_process_group(_groups[wrapper])


def publish_layouts(store: AgentStore) -> None:
    """Publish the known layouts, which are equal on all members, before the rendezvous. Store errors
    propagate.
    """
    for key, layout in known_layouts().items():
        store.set_once(key, json.dumps(layout).encode())


def adopt_layouts(store: dist.Store) -> None:
    """Replace the buckets from a warm-up with the published layouts, after the rendezvous. Store errors
    propagate.
    """
    for key, wrapper, group in _by_key():
        if group.layout is None and store.check([key]):
            _adopt(wrapper, group, json.loads(store.get(key)))


def known_layouts() -> dict[str, BucketLayout]:
    """Return the layouts of the wrappers that have rebuilt their buckets."""
    return {key: group.layout for key, _, group in _by_key() if group.layout is not None}


def restore_layouts(layouts: Mapping[str, BucketLayout]) -> None:
    """Adopt the `known_layouts` of an earlier run, before the first step."""
    for key, wrapper, group in _by_key():
        if group.layout is None and key in layouts:
            _adopt(wrapper, group, layouts[key])


def _adopt(wrapper: DistributedDataParallel, group: ElasticBucketGroup, layout: BucketLayout) -> None:
    group.layout = layout
    wrapper.reducer._push_all_rebuilt_params()
    wrapper.reducer._rebuild_buckets()


def _by_key() -> list[tuple[str, DistributedDataParallel, ElasticBucketGroup]]:
    return [
        (f"buckets/{group._elastic.short_key}/{ordinal}", wrapper, group)
        for wrapper, group in _groups.items()
        if (ordinal := ordinal_of(wrapper)) is not None
    ]
