"""A rank's tensors get their names and places in the whole model, and the notes list those that do not."""

from __future__ import annotations

import itertools
import math
import sys

import pytest
import torch
from torch import nn

from keepstep.checkpoint.pieces import ShardPosition
from keepstep.transparent.capture import CommitPoint
from keepstep.transparent.checkpointing import shardings
from keepstep.transparent.checkpointing.models import Models


@pytest.fixture
def models(monkeypatch):
    monkeypatch.setattr(CommitPoint, "stack", lambda point: [point.caller])
    return Models()


def step(models, stages, optimizer):
    for parameter in optimizer.param_groups[0]["params"]:
        parameter.grad = torch.ones_like(parameter)
    models.note(CommitPoint(optimizer, sys._getframe()))
    models.committed()
    optimizer.step()
    return optimizer


@pytest.mark.parametrize("shape", [(), (5,), (3, 1, 2), (2, 3, 4)])
def test_blocks_cover_any_range_of_a_flattened_tensor(shape):
    count, position = math.prod(shape), ShardPosition(shape, (0,) * len(shape), 0)
    whole = torch.arange(count).view(shape)
    for first, end in itertools.combinations(range(-1, count + 2), 2):
        blocks, elements = shardings.blocks_within(range(end - first), -first, shape, position), []
        for start, sizes, place in blocks:
            box = tuple(slice(at, at + size) for at, size in zip(place.offsets, sizes, strict=True))
            assert whole[place.offsets] == first + start
            elements += whole[box].flatten().tolist()
        assert elements == list(range(max(first, 0), min(end, count)))
        assert len(blocks) <= max(2 * len(shape) - 1, 1)


def test_stages_with_equal_names_keep_their_own_optimizer_state(models):
    stages = [nn.Linear(2, 2, bias=False) for _ in range(2)]
    optimizer = step(models, stages, torch.optim.SGD([stage.weight for stage in stages], momentum=0.9))
    assert [".".join(named.paths[0]) for named in models.names({"0.0": optimizer})[0]] == [
        "model.weight",
        "model_2.weight",
        "optimizer.state.weight.momentum_buffer",
        "optimizer.state.model_2.weight.momentum_buffer",
    ]


def test_parameters_of_a_later_optimizer_are_behind(models):
    layer = nn.Linear(2, 2)
    optimizers = {
        "0.0": step(models, layer, torch.optim.SGD([layer.weight])),
        "1.0": step(models, layer, torch.optim.SGD([layer.bias])),
    }
    assert models.names(optimizers)[1].behind == []
    step(models, layer, optimizers["0.0"])
    assert models.names(optimizers)[1].behind == [("model", "bias")]


def test_library_that_has_changed_costs_only_the_names(models, monkeypatch):
    layer = nn.Linear(2, 2)
    optimizer = step(models, layer, torch.optim.SGD(layer.parameters()))
    monkeypatch.setattr(shardings, "find_shards", lambda root, *_: root.flat_groups)
    named, notes = models.names({"0.0": optimizer})
    assert not named and "no attribute 'flat_groups'" in notes.problem
