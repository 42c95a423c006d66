"""The state of a wrapper optimizer and its inner optimizer is protected in full, or the wrapper is rejected."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn
from torch.optim import SGD, Optimizer

from keepstep.errors import UsageError
from keepstep.model_aware.state.registry import Protected
from keepstep.worker.tensors import serialization
from keepstep.worker.tensors.fingerprint import digests


class Lookahead(Optimizer):
    """A common implementation: slow weights follow the fast ones every second update (Zhang et al. 2019)."""

    def __init__(self, optimizer: Optimizer) -> None:
        self.optimizer, self.param_groups = optimizer, optimizer.param_groups
        self.state: dict[Any, Any] = {}
        for group in self.param_groups:
            group["counter"] = 0

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        loss = self.optimizer.step(closure)
        for group in self.param_groups:
            group["counter"] += 1
            for parameter in group["params"]:
                slow = self.state.setdefault(parameter, {}).setdefault("slow", parameter.clone())
                if group["counter"] % 2 == 0:
                    parameter.copy_(slow.lerp_(parameter, 0.5))
        return loss

    def state_dict(self) -> dict[str, Any]:
        slow = {id(parameter): state for parameter, state in self.state.items()}
        return {**self.optimizer.state_dict(), "slow_state": slow}


class Prepared(Optimizer):
    """Like Accelerate's wrapper, delegates all state to the inner optimizer."""

    def __init__(self, optimizer: Optimizer) -> None:
        self.optimizer = optimizer

    state = property(lambda self: self.optimizer.state)  # type: ignore[assignment]
    param_groups = property(lambda self: self.optimizer.param_groups)  # type: ignore[assignment]

    def state_dict(self) -> dict[str, Any]:
        return self.optimizer.state_dict()


class Counting(Prepared):
    """Has an extra counter in its `state_dict`."""

    def state_dict(self) -> dict[str, Any]:
        return {"optimizer": self.optimizer.state_dict(), "updates": 3}


class Outdated(Lookahead):
    """Calls `Optimizer.state_dict` without having called `Optimizer.__init__`."""

    def state_dict(self) -> dict[str, Any]:
        return {"slow_state": Optimizer.state_dict(self)["state"]}


class Training:
    def __init__(self) -> None:
        self.model = nn.Linear(3, 3)
        self.inner = SGD(self.model.parameters(), lr=0.1, momentum=0.9)
        self.optimizer = Prepared(Lookahead(self.inner))
        self.protected = Protected()
        self.protected.add(model=self.model, optimizer=self.optimizer)
        self.protected.check()

    def train(self, steps: int) -> dict[str, str]:
        for _ in range(steps):
            self.inner.zero_grad()
            self.model(torch.arange(3.0)).pow(2).sum().backward()
            self.optimizer.optimizer.step()
        return digests(self.protected.tensors())


def test_lookahead_slow_weights_are_transferred_exactly() -> None:
    source, target = Training(), Training()
    source.train(3)
    target.protected.ensure(source.protected.spec())
    own = target.protected.tensors()
    for name, tensor in source.protected.tensors().items():
        own[name].copy_(tensor)
    target.protected.load_values(serialization.from_bytes(serialization.to_bytes(source.protected.values())))
    assert target.train(3) == source.train(3)
    assert "optimizer.Lookahead/model.weight/slow" in own
    assert "optimizer/model.weight/momentum_buffer" in own


def test_stateless_wrapper_registers_only_the_inner_optimizer() -> None:
    inner, protected = SGD(nn.Linear(1, 1).parameters()), Protected()
    protected.add(optimizer=Prepared(inner))
    assert protected.optimizers == {"optimizer": inner}


def test_wrapper_with_a_failing_state_dict_is_still_registered() -> None:
    outdated, protected = Outdated(SGD(nn.Linear(1, 1).parameters())), Protected()
    protected.add(o=outdated)
    assert protected.optimizers == {"o": outdated.optimizer, "o.Outdated": outdated}


def test_wrapper_with_extra_state_is_rejected() -> None:
    with pytest.raises(
        UsageError, match=r"run\.protect\(o=.*Counting stores 'updates' outside the state of the wrapped SGD"
    ):
        Protected().add(o=Counting(SGD(nn.Linear(1, 1).parameters())))
