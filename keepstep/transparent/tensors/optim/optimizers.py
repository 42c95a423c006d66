"""Track the process's optimizers, and decide which of them are commit points.

An optimizer has two numbers. Its *key* is its creation order, which is equal in a rank and its replacement. Its
*ordinal* is the order of its first commit point, which is equal on all ranks, even if some have optimizers of
their own.
"""

from __future__ import annotations

import functools
import gc
import sys
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from typing import Any

from torch import Tensor, UntypedStorage, nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from keepstep.patching.pytorch import torch_patches
from keepstep.transparent.tensors.optim.traits import grouped_parameters, parameters_of
from keepstep.worker.process.heap import instances_of
from keepstep.worker.tensors.wrappers import track_ddp_wrappers, with_wrappers

_MAX_NESTED = 4096  # a longer container is searched for inner optimizers only if it starts with one
_MAX_FOLLOWING_ELEMENTS = 4 << 20
_SETTLE_STEPS = 2  # what is retained for a replacement may refer to a discarded optimizer for a step

#: Optimizers whose `step()` only calls that of others. It runs as the script's code, and theirs are the commit points.
delegating_classes: set[type] = set()


class _Created:
    """The key of each optimizer in this process."""

    def __init__(self) -> None:
        self.keys: WeakIdKeyDictionary = WeakIdKeyDictionary()
        self.count = 0
        self.last_s = 0.0

    def key(self, optimizer: Optimizer) -> int:
        if optimizer not in self.keys:
            self.keys[optimizer] = self.count
            self.count += 1
        return self.keys[optimizer]


_created = _Created()


@functools.cache
def track_optimizers() -> None:
    """Start numbering new optimizers and tracking DDP wrappers."""
    track_ddp_wrappers()
    original = Optimizer.__init__

    @functools.wraps(original)
    def __init__(self: Optimizer, *args: Any, **kwargs: Any) -> None:  # noqa: N807
        original(self, *args, **kwargs)
        _created.key(self)
        _created.last_s = time.monotonic()

    torch_patches.assign(Optimizer, "__init__", __init__)


def key_of(optimizer: Optimizer) -> int:
    return _created.key(optimizer)


def last_created_s() -> float:
    """Return the monotonic time at which the latest optimizer was created."""
    return _created.last_s


def tracked_optimizers() -> list[Optimizer]:
    """Return the process's optimizers, including those whose steps are no commit points."""
    return list(_created.keys)


def family_of(optimizer: Optimizer) -> list[Optimizer]:
    """Return an optimizer, followed by those that it holds in its attributes and may step."""
    family, known = [optimizer], {id(optimizer)}
    for member in family:
        if type(member).__module__.startswith("torch.optim."):
            continue
        for value in vars(member).values():
            items: Any = (value,)
            if type(value) in (list, tuple, dict):
                items = value.values() if type(value) is dict else value
                if len(value) > _MAX_NESTED and not isinstance(next(iter(items)), Optimizer):
                    continue
            for item in items:
                if isinstance(item, Optimizer) and id(item) not in known:
                    known.add(id(item))
                    family.append(item)
    return family


def updated_by(optimizer: Optimizer) -> set[int]:
    """Return the ids of the parameters that a step of `optimizer` may change."""
    return set(map(id, chain.from_iterable(map(grouped_parameters, family_of(optimizer)))))


def _wrapped_parameters() -> Iterator[tuple[str, Tensor]]:
    """Yield the parameters that DDP or FSDP2 keeps equal across replicas, with their names."""
    for wrapper in with_wrappers():
        ddp: Any = wrapper
        if isinstance(wrapper, FSDPModule):
            yield from ddp.named_parameters()
        elif isinstance(getattr(wrapper, "module", None), nn.Module):
            named = ddp.module.named_parameters()
            yield from ((name, one) for name, one in named if name not in ddp.parameters_to_ignore)


def wrapped_names() -> dict[int, str]:
    """Return the names of the wrapped parameters, by id."""
    names: dict[int, str] = {}
    for name, parameter in _wrapped_parameters():
        names.setdefault(id(parameter), name)
    return names


def _is_distributed(parameter: Tensor) -> bool:
    legacy = sys.modules.get("torch.distributed.fsdp._flat_param")
    return (
        isinstance(parameter, DTensor)
        or hasattr(parameter, "_st_info")  # tensor parallelism inside DDP
        or hasattr(parameter, "_fsdp_flattened")
        or (legacy is not None and isinstance(parameter, legacy.FlatParameter))
    )


def _storages(parameters: Sequence[Tensor]) -> list[UntypedStorage]:
    return [
        one.untyped_storage()
        for one in parameters
        if type(one) in (Tensor, nn.Parameter) and not one.is_sparse
    ]


class CommitPoints:
    """The optimizers whose steps are commit points. They are referenced weakly.

    All ranks must decide alike, or they would wait for each other. So no decision depends on the garbage collector.
    """

    def __init__(self) -> None:
        self._decided: WeakIdKeyDictionary = WeakIdKeyDictionary()
        # Segment and collectives at the last step.
        self._undecided: WeakIdKeyDictionary = WeakIdKeyDictionary()
        # Storages, not parameters: `torch.utils.swap_tensors` rejects tensors that have weak references.
        self._trained: WeakIdKeyDictionary = WeakIdKeyDictionary()
        self._stepped: dict[int, weakref.ref[Optimizer]] = {}  # by ordinal
        self._count = 0
        self._segment = 0
        self._distributed = False  # whether the script uses wrappers or DTensors
        self._collect_in = -1
        self.on_freed: Callable[[], None] = lambda: None

    def includes(self, optimizer: Optimizer, collectives: int) -> bool:
        """Return whether this step is a commit point. `collectives` is the number that the rank has issued."""
        decided = self._decided.get(optimizer)
        if decided is None and optimizer not in self._undecided:
            decided = self._decide(optimizer)
        if decided is None:
            # It may exist on this rank only. It does not if it has become the training loop's optimizer:
            # it steps again, after a collective, and without a commit point in between.
            segment, earlier = self._undecided.get(optimizer, (-1, 0))
            self._undecided[optimizer] = (self._segment, collectives)
            if segment != self._segment or collectives == earlier:
                return False
            decided = True
        self._decided[optimizer] = decided
        return decided

    def _decide(self, optimizer: Optimizer) -> bool | None:
        if isinstance(optimizer, tuple(delegating_classes)):
            return False
        parameters = [one for member in family_of(optimizer) for one in parameters_of(member)]
        known = set(wrapped_names())
        if any(_is_distributed(one) or id(one) in known for one in parameters):
            self._distributed = True
            return True
        if any(storage in self._trained for storage in _storages(parameters)):
            return True
        if self._count:
            return False if self._distributed else None
        # Without wrappers, the script reduces its gradients itself. With them, these may be master weights.
        shapes = [one.shape for _, one in _wrapped_parameters() if one.requires_grad]
        return not known or sorted(shapes) == sorted(one.shape for one in parameters)

    def note_step(self, optimizer: Optimizer) -> tuple[int, bool]:
        """Return the ordinal of the optimizer at this commit point, and whether it is its first."""
        self._collect_in -= 1
        self._segment += 1
        for ordinal, reference in self._stepped.items():
            if reference() is optimizer:
                if self._collect_in == 0:
                    self._collect(optimizer)
                return ordinal, False
        self._add(self._count, optimizer)
        self._count += 1
        self._collect(optimizer)
        self._collect_in = _SETTLE_STEPS
        return self._count - 1, True

    def _add(self, ordinal: int, optimizer: Optimizer) -> None:
        self._decided[optimizer] = True
        self._trained.update((storage, True) for storage in _storages(parameters_of(optimizer)))
        is_finalizing = sys.is_finalizing  # the globals of every module may be gone when the callback runs
        self._stepped[ordinal] = weakref.ref(optimizer, lambda _: is_finalizing() or self.on_freed())

    def _collect(self, stepping: Optimizer) -> None:
        """Free discarded optimizers now, so that all ranks stop counting their parameters at the same step."""
        own = set(map(id, parameters_of(stepping)))
        if any(id(one) not in own for other in self.alive().values() for one in parameters_of(other)):
            gc.collect()

    def alive(self) -> dict[int, Optimizer]:
        """Return the optimizers that have had a commit point, by ordinal, newest first."""
        found = {}
        for ordinal in sorted(self._stepped, reverse=True):
            if (optimizer := self._stepped[ordinal]()) is None:
                del self._stepped[ordinal]
            else:
                found[ordinal] = optimizer
        return found

    def members(self) -> list[Optimizer]:
        """Return the optimizers that have had a commit point, and those that they hold."""
        return [member for optimizer in self.alive().values() for member in family_of(optimizer)]

    def describe(self) -> dict[str, Any]:
        """Return what `adopt` needs, as JSON values."""
        alive = [[ordinal, key_of(one), type(one).__qualname__] for ordinal, one in self.alive().items()]
        return {"alive": alive, "created": _created.count, "count": self._count, "wrapped": self._distributed}

    def adopt(
        self, described: dict[str, Any], states: dict[int, Any], stepping: dict[int, Optimizer]
    ) -> None:
        """Take on another process's numbering, after the heap is restored.

        Args:
            states: The `state` that the heap has given to each optimizer, by ordinal.
            stepping: The optimizer at this commit point, by ordinal.
        """
        self._stepped = {}
        self._count, self._distributed = described["count"], described["wrapped"]
        for ordinal, key, class_name in described["alive"]:
            optimizer = stepping.get(ordinal)
            if optimizer is None and ordinal in states:
                optimizer = _holder(states[ordinal], class_name, list(_created.keys))
                optimizer = optimizer or _holder(states[ordinal], class_name, _all_optimizers())
            if optimizer is not None:
                _created.keys[optimizer] = key
                self._add(ordinal, optimizer)


class StepCalls:
    """Recognizes the calls of `step()` that share the previous call's commit point.

    Such a call updates other parameters of the same optimizer, with no collective in between, as ZeRO does for its second
    group. It runs as part of the next step segment, so its tensors are copied at every step. For large ones, a commit
    point of their own is cheaper.
    """

    def __init__(self) -> None:
        self._last_call = (-1, 0)  # its optimizer's key, and the collectives that had been issued at its end
        self._updated: set[int] = set()  # ids of parameters, since the commit point
        self._room_elements = 0

    def continues(self, optimizer: Optimizer, collectives: int) -> bool:
        """Return whether the coming call needs no commit point."""
        if self._last_call != (_created.keys.get(optimizer), collectives):
            return False
        parameters = grouped_parameters(optimizer)
        return (
            self._updated.isdisjoint(map(id, parameters)) and 0 < _elements(parameters) <= self._room_elements
        )

    def note_return(self, optimizer: Optimizer, collectives: int, *, is_continuation: bool) -> None:
        """Call at the end of each call that was a commit point or has shared one."""
        parameters, self._last_call = grouped_parameters(optimizer), (key_of(optimizer), collectives)
        if is_continuation:
            self._room_elements -= _elements(parameters)
        else:
            self._updated, self._room_elements = set(), _MAX_FOLLOWING_ELEMENTS
        self._updated.update(map(id, parameters))


def _elements(parameters: Sequence[Tensor]) -> int:
    """Count the whole of a DTensor, so that ranks with uneven shards agree."""
    return sum(parameter.numel() for parameter in parameters)


def continue_numbering(described: dict[str, Any]) -> None:
    """Give the next new optimizer the key that it would get in the process that `described` itself."""
    _created.count = described["created"]


def with_key(key: int) -> Optimizer | None:
    return next((optimizer for optimizer, its in list(_created.keys.items()) if its == key), None)


def _holder(state: Any, class_name: str, candidates: Sequence[Optimizer]) -> Optimizer | None:
    matching = (one for one in candidates if type(one).__qualname__ == class_name)
    return next((one for one in matching if getattr(one, "state", None) is state), None)


def _all_optimizers() -> list[Optimizer]:
    """Return all optimizers, including those that a restore has built without their constructor."""
    classes: list[type] = [Optimizer]
    for known in classes:
        classes += known.__subclasses__()
    return instances_of(*classes)
