"""Whatever steers an update and was not named is refused by name; what a named object covers is not."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn
from torch.optim import SGD, Optimizer, lr_scheduler

from keepstep.errors import UsageError
from keepstep.trainer.state.registry import Protected
from keepstep.trainer.validation.update_inputs import Unnamed, notice_schedulers

notice_schedulers()  # as `keepstep.init` does


class Script:
    """A model and its optimizer; `begin` names them, and whatever else a test names."""

    def __init__(self) -> None:
        self.model = nn.Linear(2, 2)
        self.optimizer: Optimizer = SGD(self.model.parameters(), lr=0.1, momentum=0.9)

    def begin(self, **named: Any) -> Unnamed:
        protected = Protected()
        protected.add(model=self.model, optimizer=self.optimizer, **named)
        return Unnamed(protected)

    def update(self, unnamed: Unnamed, *optimizers: Optimizer) -> None:
        """What the gate does in a block with these updates."""
        self.model(torch.ones(1, 2)).sum().backward()
        for optimizer in optimizers:
            unnamed.refuse_states()
            unnamed.meet(optimizer)
            optimizer.step()


class Sharpness(SGD):
    """As SAM does it: the update itself is made by an optimizer inside, with a state of its own."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, lr=0.1, momentum=0.9)
        self.base_optimizer = SGD(self.param_groups)


class Container(Optimizer):
    """Works through another optimizer, whose groups and state are its own."""

    def __init__(self, part: Optimizer) -> None:
        super().__init__(part.param_groups, {})
        self.part, self.param_groups, self.state = part, part.param_groups, part.state


def test_a_second_optimizer_of_the_same_parameters_is_refused_once_it_has_a_state() -> None:
    script = Script()
    second = torch.optim.Adam(script.model.parameters())
    unnamed = script.begin()
    script.update(unnamed, script.optimizer, second)
    with pytest.raises(UsageError, match="Adam is not protected: its state would be lost"):
        script.update(unnamed, script.optimizer)
    script.update(script.begin(second=second), script.optimizer, second, script.optimizer)


def test_the_optimizer_inside_a_named_one_is_refused_under_the_name_that_it_has_there() -> None:
    script = Script()
    script.optimizer = outer = Sharpness(script.model.parameters())
    unnamed = script.begin()
    script.update(unnamed, outer.base_optimizer)
    with pytest.raises(UsageError, match=r"SGD is not protected.*run\.protect\(base_optimizer=\.\.\.\)"):
        script.update(unnamed, outer.base_optimizer)


def test_optimizers_without_a_state_or_with_that_of_a_named_one_are_accepted() -> None:
    script = Script()
    part = script.optimizer
    script.optimizer = Container(part)
    plain = SGD(script.model.parameters(), lr=0.1)
    unnamed = script.begin()
    for _ in range(3):
        script.update(unnamed, part, plain)
    assert part.state and not plain.state


@pytest.mark.parametrize("others", [(), ("StepLR",)])
def test_a_plateau_scheduler_is_refused_although_it_leaves_no_mark(others: tuple[str, ...]) -> None:
    script = Script()
    plateau = lr_scheduler.ReduceLROnPlateau(script.optimizer)
    named = {name: getattr(lr_scheduler, name)(script.optimizer, 1) for name in others}
    with pytest.raises(UsageError, match=r"ReduceLROnPlateau is not protected.*run\.protect\(scheduler="):
        script.begin(**named).meet(script.optimizer)
    script.begin(plateau=plateau, **named).meet(script.optimizer)


def test_a_second_scheduler_is_refused_and_one_of_another_optimizer_is_not() -> None:
    script, elsewhere = Script(), Script()
    first, second = (lr_scheduler.StepLR(script.optimizer, size) for size in (1, 2))
    foreign = lr_scheduler.StepLR(elsewhere.optimizer, 1)
    with pytest.raises(UsageError, match="StepLR is not protected"):
        script.begin(scheduler=first).meet(script.optimizer)
    script.begin(scheduler=[first, second]).meet(script.optimizer)
    assert foreign.optimizer is elsewhere.optimizer


def test_schedulers_are_protected_with_the_object_that_holds_them() -> None:
    class Prepared:
        """As accelerate wraps a scheduler."""

        def __init__(self, scheduler: Any) -> None:
            self.scheduler = scheduler
            self.state_dict, self.load_state_dict = scheduler.state_dict, scheduler.load_state_dict

    script = Script()
    warmup, decay, chained = (lr_scheduler.ConstantLR(script.optimizer) for _ in range(3))
    sequence = lr_scheduler.SequentialLR(script.optimizer, [warmup, decay], [3])
    whole = lr_scheduler.ChainedScheduler([sequence, chained], script.optimizer)
    script.begin(scheduler=whole).meet(script.optimizer)
    script.begin(scheduler=Prepared(whole)).meet(script.optimizer)
    with pytest.raises(UsageError, match="ChainedScheduler is not protected"):
        script.begin(scheduler=sequence, chained=chained).meet(script.optimizer)
