"""Unregistered optimizers and schedulers are rejected, unless a registered object covers their state."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn
from torch.optim import SGD, Optimizer, lr_scheduler

from keepstep.errors import UsageError
from keepstep.model_aware.state.registry import Protected
from keepstep.model_aware.validation.update_inputs import RegistrationChecker, track_schedulers

track_schedulers()  # as `keepstep.init` does


class Script:
    """A model and its optimizer. `begin` registers them together with any other given objects."""

    def __init__(self) -> None:
        self.model = nn.Linear(2, 2)
        self.optimizer: Optimizer = SGD(self.model.parameters(), lr=0.1, momentum=0.9)

    def begin(self, **named: Any) -> RegistrationChecker:
        protected = Protected()
        protected.add(model=self.model, optimizer=self.optimizer, **named)
        return RegistrationChecker(protected)

    def update(self, checker: RegistrationChecker, *optimizers: Optimizer) -> None:
        """Run these updates with the checks that the commit barrier makes."""
        self.model(torch.ones(1, 2)).sum().backward()
        for optimizer in optimizers:
            checker.check_states()
            checker.check_optimizer(optimizer)
            optimizer.step()


class Sharpness(SGD):
    """Like SAM, delegates the update to an inner optimizer that has its own state."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, lr=0.1, momentum=0.9)
        self.base_optimizer = SGD(self.param_groups)


class Container(Optimizer):
    """Delegates to another optimizer and shares its groups and state."""

    def __init__(self, part: Optimizer) -> None:
        super().__init__(part.param_groups, {})
        self.part, self.param_groups, self.state = part, part.param_groups, part.state


def test_second_optimizer_for_the_same_parameters_is_rejected_once_it_has_state() -> None:
    script = Script()
    second = torch.optim.Adam(script.model.parameters())
    checker = script.begin()
    script.update(checker, script.optimizer, second)
    with pytest.raises(UsageError, match="Adam is not protected: its state would be lost"):
        script.update(checker, script.optimizer)
    script.update(script.begin(second=second), script.optimizer, second, script.optimizer)


def test_inner_optimizer_is_rejected_by_its_attribute_name() -> None:
    script = Script()
    script.optimizer = outer = Sharpness(script.model.parameters())
    checker = script.begin()
    script.update(checker, outer.base_optimizer)
    with pytest.raises(UsageError, match=r"SGD is not protected.*run\.protect\(base_optimizer=\.\.\.\)"):
        script.update(checker, outer.base_optimizer)


def test_optimizers_with_no_state_or_shared_state_are_accepted() -> None:
    script = Script()
    part = script.optimizer
    script.optimizer = Container(part)
    plain = SGD(script.model.parameters(), lr=0.1)
    checker = script.begin()
    for _ in range(3):
        script.update(checker, part, plain)
    assert part.state and not plain.state


@pytest.mark.slow
@pytest.mark.parametrize("others", [(), ("StepLR",)])
def test_unregistered_plateau_scheduler_is_rejected(others: tuple[str, ...]) -> None:
    script = Script()
    plateau = lr_scheduler.ReduceLROnPlateau(script.optimizer)
    named = {name: getattr(lr_scheduler, name)(script.optimizer, 1) for name in others}
    with pytest.raises(UsageError, match=r"ReduceLROnPlateau is not protected.*run\.protect\(scheduler="):
        script.begin(**named).check_optimizer(script.optimizer)
    script.begin(plateau=plateau, **named).check_optimizer(script.optimizer)


@pytest.mark.slow
def test_second_scheduler_is_rejected_unless_it_belongs_to_another_optimizer() -> None:
    script, elsewhere = Script(), Script()
    first, second = (lr_scheduler.StepLR(script.optimizer, size) for size in (1, 2))
    foreign = lr_scheduler.StepLR(elsewhere.optimizer, 1)
    with pytest.raises(UsageError, match="StepLR is not protected"):
        script.begin(scheduler=first).check_optimizer(script.optimizer)
    script.begin(scheduler=[first, second]).check_optimizer(script.optimizer)
    assert foreign.optimizer is elsewhere.optimizer


@pytest.mark.slow
def test_schedulers_are_protected_with_the_object_that_holds_them() -> None:
    class Prepared:
        """Like Accelerate's scheduler wrapper."""

        def __init__(self, scheduler: Any) -> None:
            self.scheduler = scheduler
            self.state_dict, self.load_state_dict = scheduler.state_dict, scheduler.load_state_dict

    script = Script()
    warmup, decay, chained = (lr_scheduler.ConstantLR(script.optimizer) for _ in range(3))
    sequence = lr_scheduler.SequentialLR(script.optimizer, [warmup, decay], [3])
    whole = lr_scheduler.ChainedScheduler([sequence, chained], script.optimizer)
    script.begin(scheduler=whole).check_optimizer(script.optimizer)
    script.begin(scheduler=Prepared(whole)).check_optimizer(script.optimizer)
    with pytest.raises(UsageError, match="ChainedScheduler is not protected"):
        script.begin(scheduler=sequence, chained=chained).check_optimizer(script.optimizer)
