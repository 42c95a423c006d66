"""What DDP's reducer holds in place of an elastic group: each bucket is handed on with the least that must happen.

It waits in C++ for the inner group's own work: no Python runs until the gate asks how the buckets ended.
On a GPU, and whenever all is not well, the elastic group answers as it answers everybody.

The reducer sorts its parameters into buckets anew in its second iteration, and after each reset, by the order in which rank 0
got their gradients. Ranks with different layouts add up what does not belong together, and another layout rounds otherwise:
so the first one is kept for the job's life, and told to whoever joins.
"""

from __future__ import annotations

import json
import time
import weakref
from collections.abc import Callable, Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from keepstep.errors import StepInterrupted
from keepstep.trainer.distributed import fake_collectives
from keepstep.trainer.distributed.process_group import ElasticGroup, byte_count
from keepstep.trainer.distributed.work import DoneWork, Operation
from keepstep.trainer.parallel.wrappers import find_wrappers, ordinal_of
from keepstep.wire.flight_recorder import CODES

_ALLREDUCE = CODES["allreduce"]
_CPU = torch.device("cpu")
_LAYOUT_PARTS = 2  # the parameters' order with the number of buckets, then the buckets' sizes

# Kept here: C++ holds only its own half of a group.
_groups: weakref.WeakKeyDictionary[DistributedDataParallel, BucketGroup] = weakref.WeakKeyDictionary()


class BucketGroup(dist.ProcessGroup):
    """The same ranks as `elastic`, for one reducer."""

    def __init__(self, elastic: ElasticGroup) -> None:
        super().__init__(elastic.getRank(), elastic.size())  # type: ignore[call-arg]
        self._elastic = elastic
        self.backend: Any = None  # gloo's own half of the inner group: one layer less at every bucket
        self.layout: list[list[int]] | None = None
        self._heard: list[list[int]] = []  # of the layout that the reducer asks for just now

    def getRank(self) -> int:  # noqa: N802 - torch's name
        return self._elastic.getRank()

    def getBackendName(self) -> str:  # noqa: N802 - torch's name
        return self._elastic.getBackendName()

    def getGroupName(self) -> str:  # noqa: N802 - torch's name
        return self._elastic.getGroupName()

    def allreduce(self, tensors: Any, options: Any) -> Any:  # type: ignore[override]
        """Sum one bucket. Returns the inner group's work: its future fails when a peer is lost."""
        elastic = self._elastic
        registry = elastic.registry
        if not registry.open or (self.backend is None and not self._find_backend()):
            return elastic.collective("allreduce", (tensors, options), {})
        place = elastic.note(_ALLREDUCE, byte_count(tensors))
        try:
            work = self.backend.allreduce(tensors, options)
        except RuntimeError as error:
            return elastic.refused("allreduce", (tensors, options), place, error)
        registry.outstanding.append(Operation(work, elastic, "allreduce", (tensors,), place, lent=True))
        registry.waits.handed_ns = time.monotonic_ns()
        return work

    def broadcast(self, tensors: Any, options: Any) -> Any:  # type: ignore[override]
        """One part of the layout: a reducer broadcasts nothing else. Raises StepInterrupted when it is lost."""
        (part,) = tensors
        heard, self._heard = self._heard, []
        if self.layout is not None:
            part.copy_(torch.tensor(self.layout[len(heard)]))
        else:
            self._elastic.collective("broadcast", (tensors, options), {}).wait()
            if self._elastic.registry.poisoned:
                raise StepInterrupted("the job recovers: DDP keeps the buckets that it has")
        heard.append(part.tolist())
        if len(heard) == _LAYOUT_PARTS:
            self.layout = heard
        else:
            self._heard = heard
        return DoneWork(tensors)

    def _find_backend(self) -> bool:
        """Whether the inner group is one of gloo alone: with a GPU the elastic group answers."""
        inner = self._elastic.inner
        if type(inner) is dist.ProcessGroup:
            self.backend = inner._get_backend(_CPU)
        return self.backend is not None


def _handed_on(name: str) -> Callable[..., Any]:
    def collective(self: BucketGroup, *arguments: Any, **options: Any) -> Any:
        return self._elastic.collective(name, arguments, options)

    collective.__name__ = name
    return collective


for _name in fake_collectives.ANSWERS:
    if _name not in vars(BucketGroup):
        setattr(BucketGroup, _name, _handed_on(_name))


def hand_over(modules: Iterable[nn.Module]) -> None:
    """Let the reducer of every DDP wrapper within `modules` speak to such a group. A reset undoes it."""
    for wrapper in find_wrappers(modules):
        if isinstance(wrapper, DistributedDataParallel) and isinstance(wrapper.process_group, ElasticGroup):
            if wrapper not in _groups:
                _groups[wrapper] = BucketGroup(wrapper.process_group)
            _groups[wrapper].backend = None  # an older generation's can only go when nobody holds it
            wrapper.reducer._update_process_group(_groups[wrapper])


def tell_layouts(store: dist.Store) -> None:
    """Before the members of a generation meet: whoever knows one knows the same. Raises what the store raises."""
    for key, _, group in _by_key():
        if group.layout is not None:
            store.set(key, json.dumps(group.layout))


def adopt_layouts(store: dist.Store) -> None:
    """After they have met: a rehearsal has led to buckets of its own, or to none. Raises what the store raises."""
    for key, wrapper, group in _by_key():
        if group.layout is None and store.check([key]):
            group.layout = json.loads(store.get(key))
            wrapper.reducer._push_all_rebuilt_params()
            wrapper.reducer._rebuild_buckets()


def _by_key() -> list[tuple[str, DistributedDataParallel, BucketGroup]]:
    return [
        (f"buckets/{group._elastic.short_key}/{ordinal}", wrapper, group)
        for wrapper, group in _groups.items()
        if (ordinal := ordinal_of(wrapper)) is not None
    ]
