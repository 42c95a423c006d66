"""Allocating optimizer state to match a replica's."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from keepstep.model_aware.state.registry import Protected
from tests.support.work import work_done


def trained(parameters: int, name: str = "model") -> tuple[Protected, torch.optim.Optimizer]:
    net = nn.ParameterList(torch.ones(1) for _ in range(parameters))
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)
    protected = Protected()
    protected.add(models={name: net}, optimizer=optimizer)
    for parameter in net:
        parameter.grad = torch.ones(1)
    optimizer.step()
    return protected, optimizer


def test_ensure_supports_names_that_contain_a_slash() -> None:
    source, _ = trained(3, "a/b")
    target, optimizer = trained(3, "a/b")
    optimizer.state.clear()
    assert target.ensure(source.spec()).keys() == source.tensors().keys()
    assert sum("momentum_buffer" in name for name in target.tensors()) == 3


@pytest.mark.slow
def test_ensure_time_is_linear_in_the_number_of_parameters() -> None:
    """Regression test: a quadratic implementation took 5 s for 2,000 parameters."""

    def work(parameters: int) -> int:
        (source, _), (target, optimizer) = trained(parameters), trained(parameters)
        spec = source.spec()
        optimizer.state.clear()
        return work_done(lambda: target.ensure(spec))

    assert work(400) < 5 * work(100)
