"""Reject optimizers and schedulers that affect an update but were not passed to `run.protect`.

Otherwise a replacement would silently continue with a different momentum, scale or learning rate. A scheduler
created before `keepstep.init()` is detected only if PyTorch has marked its optimizer.
"""

from __future__ import annotations

import functools
import gc
import weakref
from collections.abc import Iterable
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from keepstep.errors import UsageError
from keepstep.model_aware.state.optimizers import optimizer_parts
from keepstep.model_aware.state.registry import Protected
from keepstep.patching.pytorch import torch_patches

UNREGISTERED_MESSAGE = (
    "{what} is not protected: its state would be lost if its rank failed. Register it: "
    "run.protect({name}=...)."
)

_schedulers: weakref.WeakSet[LRScheduler] = weakref.WeakSet()  # those created since `track_schedulers()`


def track_schedulers() -> None:
    """Track schedulers as they are constructed. Scanning the heap instead would take 50 ms.

    PyTorch's mark on the optimizer is not enough: ReduceLROnPlateau sets none, and one mark may stand for
    several schedulers.
    """

    # `inspect.signature` of a class may describe its `__new__`.
    @functools.wraps(LRScheduler.__init__, assigned=("__module__",))
    def make(kind: type[LRScheduler], *_: Any, **__: Any) -> LRScheduler:
        instance = object.__new__(kind)
        _schedulers.add(instance)
        return instance

    make.__name__ = "__new__"
    make.__qualname__ = "LRScheduler.__new__"
    if LRScheduler.__new__ is object.__new__:
        torch_patches.assign(LRScheduler, "__new__", staticmethod(make))


class RegistrationChecker:
    """Checks that the script's optimizers and schedulers are registered. Create it when training starts."""

    def __init__(self, protected: Protected) -> None:
        self._registered = dict(protected.optimizers)
        for name, value in protected.per_rank.items():
            if isinstance(value, Optimizer):
                self._registered |= optimizer_parts(name, value)
        self._others = [*protected.others.values(), *protected.per_rank.values()]
        self._covered_schedulers = schedulers_within(self._others)
        covered = set(map(id, self._covered_schedulers))
        # Weak references, because a scheduler that only awaits garbage collection has no effect.
        self._schedulers = weakref.WeakSet(one for one in _schedulers if id(one) not in covered)
        self._unregistered: weakref.WeakSet[Optimizer] = weakref.WeakSet()

    def check_optimizer(self, optimizer: Optimizer) -> None:
        """Raise UsageError if `optimizer` or its scheduler is not registered. Call before its first update."""
        if not any(optimizer is one for one in self._registered.values()):
            registered = {
                id(parameter) for one in self._registered.values() for parameter in _parameters(one)
            }
            if not all(id(parameter) in registered for parameter in _parameters(optimizer)):
                raise UsageError(UNREGISTERED_MESSAGE.format(what=type(optimizer).__name__, name="optimizer"))
            self._unregistered.add(optimizer)  # nested in a registered one, or shares its parameters
        self._check_schedulers(optimizer)

    def check_states(self) -> None:
        """Raise UsageError if an unregistered optimizer has acquired its own state. Call before every update."""
        for optimizer in list(self._unregistered):
            if self._has_own_state(optimizer):
                raise UsageError(
                    UNREGISTERED_MESSAGE.format(what=type(optimizer).__name__, name=self._name_for(optimizer))
                )

    def _has_own_state(self, optimizer: Optimizer) -> bool:
        registered = [one.state for one in self._registered.values()]
        if any(optimizer.state is state for state in registered):
            return False
        return any(
            entry != {} and not any(state.get(key) is entry for state in registered)
            for key, entry in optimizer.state.items()
        )

    def _name_for(self, optimizer: Optimizer) -> str:
        """Return the name of the attribute in which a registered optimizer holds `optimizer`, or a generic
        name.
        """
        names = (
            name
            for one in self._registered.values()
            for name, value in vars(one).items()
            if value is optimizer
        )
        return next(names, "second_optimizer")

    def _check_schedulers(self, optimizer: Optimizer) -> None:
        if any(_controls(one, optimizer) for one in self._schedulers):
            gc.collect()
            for one in self._schedulers:
                if _controls(one, optimizer):
                    raise UsageError(UNREGISTERED_MESSAGE.format(what=type(one).__name__, name="scheduler"))
        # PyTorch sets this mark in order to warn about calls in the wrong order.
        if getattr(optimizer.step, "_wrapped_by_lr_sched", False) and not any(
            getattr(one, "optimizer", None) is optimizer for one in (*self._others, *self._covered_schedulers)
        ):
            raise UsageError(
                UNREGISTERED_MESSAGE.format(what="the learning rate scheduler", name="scheduler")
            )


def _parameters(optimizer: Optimizer) -> Iterable[Any]:
    return (parameter for group in optimizer.param_groups for parameter in group["params"])


def _controls(scheduler: LRScheduler, optimizer: Optimizer) -> bool:
    """Return whether `scheduler` writes to the optimizer's parameter groups, possibly through a wrapper."""
    groups = set(map(id, optimizer.param_groups))
    target = getattr(scheduler, "optimizer", None)  # missing if its constructor failed
    return any(id(group) in groups for group in getattr(target, "param_groups", ()))


def schedulers_within(protected: Iterable[Any]) -> list[LRScheduler]:
    """Return the schedulers that are registered directly or held by a registered stateful object."""
    seen: dict[int, Any] = {}
    pending = list(protected)
    while pending:
        one = pending.pop()
        if id(one) in seen or isinstance(one, (nn.Module, Optimizer)) or not hasattr(one, "state_dict"):
            continue
        seen[id(one)] = one
        for value in getattr(one, "__dict__", {}).values():
            pending += value if isinstance(value, (list, tuple)) else [value]
    return [one for one in seen.values() if isinstance(one, LRScheduler)]
