"""What takes part in an update and was not named to `run.protect`: how it is found out and refused.

A replacement would go on with a momentum, a scale or a learning rate of its own, and nobody would notice. It does not
know a scheduler that was made ahead of `keepstep.init()`, unless PyTorch has marked its optimizer.
"""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterable
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from keepstep.errors import UsageError
from keepstep.trainer.state.optimizers import parts
from keepstep.trainer.state.registry import Protected

REFUSAL = "{what} is not protected: its state would be lost with its rank. Name it: run.protect({name}=...)."

_schedulers: weakref.WeakSet[LRScheduler] = weakref.WeakSet()  # all that live, since `notice_schedulers()`


def notice_schedulers() -> None:
    """Notice each one as it is made: ReduceLROnPlateau leaves no mark, and a second scheduler no second one.

    To look for them among all objects instead would take 50 ms.
    """

    def make(kind: type[LRScheduler], *_: Any, **__: Any) -> LRScheduler:
        made = object.__new__(kind)
        _schedulers.add(made)
        return made

    if LRScheduler.__new__ is object.__new__:
        LRScheduler.__new__ = staticmethod(make)  # type: ignore[method-assign, assignment]


class Unnamed:
    """The optimizers and schedulers of a script, held against those that it named. Make it when training begins."""

    def __init__(self, protected: Protected) -> None:
        self._named = dict(protected.optimizers)
        for name, value in protected.per_rank.items():
            if isinstance(value, Optimizer):
                self._named |= parts(name, value)
        self._others = [*protected.others.values(), *protected.per_rank.values()]
        self._kept = _schedulers_within(self._others)
        kept = set(map(id, self._kept))
        # Weakly: what only waits for the collector steers nothing any more.
        self._schedulers = weakref.WeakSet(one for one in _schedulers if id(one) not in kept)
        self._unproven: weakref.WeakSet[Optimizer] = weakref.WeakSet()

    def meet(self, optimizer: Optimizer) -> None:
        """Before an optimizer's first update. Raises UsageError when it, or what steers it, is not protected."""
        if not any(optimizer is one for one in self._named.values()):
            named = {id(parameter) for one in self._named.values() for parameter in _parameters(one)}
            if not all(id(parameter) in named for parameter in _parameters(optimizer)):
                raise UsageError(REFUSAL.format(what=type(optimizer).__name__, name="optimizer"))
            self._unproven.add(optimizer)  # a part of a named one, or a second one for the same parameters
        self._refuse_schedulers(optimizer)

    def refuse_states(self) -> None:
        """Before any update. Raises UsageError when an optimizer that is not named has got a state of its own."""
        for optimizer in list(self._unproven):
            if self._has_own_state(optimizer):
                raise UsageError(
                    REFUSAL.format(what=type(optimizer).__name__, name=self._name_for(optimizer))
                )

    def _has_own_state(self, optimizer: Optimizer) -> bool:
        named = [one.state for one in self._named.values()]
        if any(optimizer.state is state for state in named):
            return False
        return any(
            entry != {} and not any(state.get(key) is entry for state in named)
            for key, entry in optimizer.state.items()
        )

    def _name_for(self, optimizer: Optimizer) -> str:
        """What the named optimizer that works through this one calls it."""
        names = (
            name for one in self._named.values() for name, value in vars(one).items() if value is optimizer
        )
        return next(names, "second_optimizer")

    def _refuse_schedulers(self, optimizer: Optimizer) -> None:
        if any(_steers(one, optimizer) for one in self._schedulers):
            gc.collect()
            for one in self._schedulers:
                if _steers(one, optimizer):
                    raise UsageError(REFUSAL.format(what=type(one).__name__, name="scheduler"))
        # PyTorch marks the optimizer, to warn of calls in the wrong order.
        if getattr(optimizer.step, "_wrapped_by_lr_sched", False) and not any(
            getattr(one, "optimizer", None) is optimizer for one in (*self._others, *self._kept)
        ):
            raise UsageError(REFUSAL.format(what="the learning rate scheduler", name="scheduler"))


def _parameters(optimizer: Optimizer) -> Iterable[Any]:
    return (parameter for group in optimizer.param_groups for parameter in group["params"])


def _steers(scheduler: LRScheduler, optimizer: Optimizer) -> bool:
    """Whether it writes into groups of this optimizer, be it through a wrapper."""
    groups = set(map(id, optimizer.param_groups))
    steered = getattr(scheduler, "optimizer", None)  # none where its constructor has failed
    return any(id(group) in groups for group in getattr(steered, "param_groups", ()))


def _schedulers_within(protected: Iterable[Any]) -> list[LRScheduler]:
    """Protected schedulers, and those whose state goes with that of a protected object that holds them."""
    seen: dict[int, Any] = {}
    waiting = list(protected)
    while waiting:
        one = waiting.pop()
        if id(one) in seen or isinstance(one, (nn.Module, Optimizer)) or not hasattr(one, "state_dict"):
            continue
        seen[id(one)] = one
        for value in getattr(one, "__dict__", {}).values():
            waiting += value if isinstance(value, (list, tuple)) else [value]
    return [one for one in seen.values() if isinstance(one, LRScheduler)]
