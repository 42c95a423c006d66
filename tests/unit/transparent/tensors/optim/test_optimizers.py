"""Which optimizers are commit points."""

from __future__ import annotations

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from keepstep.transparent.tensors import install
from keepstep.transparent.tensors.optim import optimizers
from keepstep.worker.groups.gloo import keep_until_exit


@pytest.fixture
def points(monkeypatch):
    install()
    monkeypatch.setattr(optimizers, "with_wrappers", list)  # other tests may have left some behind
    return optimizers.CommitPoints()


@pytest.fixture
def wrapped(points, monkeypatch):
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    keep_until_exit(dist.group.WORLD)  # the model outlives this fixture
    model = DistributedDataParallel(nn.Linear(3, 3))
    monkeypatch.setattr(optimizers, "with_wrappers", lambda: [model])
    yield model
    dist.destroy_process_group()


def sgd(parameters=None):
    return torch.optim.SGD(parameters or nn.Linear(2, 2).parameters())


def step(points, optimizer, collectives=0):
    if included := points.includes(optimizer, collectives):
        points.note_step(optimizer)
    return included


def test_only_optimizers_of_wrapped_parameters_count(points, wrapped):
    probe, main = sgd(), sgd(wrapped.parameters())
    assert [step(points, one, count) for count, one in enumerate([probe, main, probe, probe])] == [
        False,
        True,
        False,
        False,
    ]


def test_master_weights_of_a_wrapped_model_count(points, wrapped):
    assert step(points, sgd([parameter.detach().clone() for parameter in wrapped.parameters()]))


def test_probe_in_a_script_without_wrappers_never_counts(points):
    main, probe = sgd(), sgd()
    for collectives in range(3):
        assert step(points, main, collectives)
        assert not step(points, probe, collectives) and not step(points, probe, collectives)


def test_later_phases_in_a_script_without_wrappers_count(points):
    model, other = nn.Linear(2, 2), sgd()
    assert step(points, sgd(model.parameters()))
    assert step(points, sgd(model.parameters()))
    assert [step(points, other, collectives) for collectives in range(3)] == [False, True, True]


@pytest.mark.parametrize(
    ("groups", "collectives", "expected"),
    [
        ("abcab", [0] * 5, [False, True, True, False, True]),
        ("abc", [0, 1, 1], [False, False, True]),
        ("aLMb", [0] * 4, [False, True, False, True]),
    ],
)
def test_calls_for_other_small_groups_share_a_commit_point(groups, collectives, expected):
    parameters = {name: torch.empty(3 << 20 if name.isupper() else 3) for name in groups}
    calls, optimizer, found = optimizers.StepCalls(), sgd(), []
    for name, issued in zip(groups, collectives, strict=True):
        optimizer.param_groups[0]["params"] = [parameters[name]]
        found.append(calls.continues(optimizer, issued))
        calls.note_return(optimizer, issued, is_continuation=found[-1])
    assert found == expected
