"""A change after many quiet steps reaches the heap and the survey, although those skip unchanged tensors."""

import copy
import logging
import random
from collections import OrderedDict

import numpy as np
import pytest
import torch
from torch import nn

from keepstep.transparent.integrations.log_files import LogFiles
from keepstep.transparent.snapshot import Heap, compare
from keepstep.transparent.tensors.serving.update_generators import GlobalGenerators
from keepstep.transparent.tensors.storages import readings
from keepstep.transparent.tensors.storages.layout import OptimizerValues, StorageLayout
from tests.support.tensor_ranks import Rank, Script, Store


class Deep(Script):
    def build(self):
        self.model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(8)))
        self.model[2].register_buffer("count", torch.zeros(2))
        self.order = OrderedDict(a=1, b=2)
        return super().build()


def image_of(rank, heap):
    with rank.running():
        rank.tensors.capture.before_capture(rank.script.optimizers[0])
        assert not heap.capture([], [rank.script.model, rank.script.order, rank.script.optimizers]).problems
        rank.tensors.capture.after_capture()
    return heap.image()


@pytest.mark.parametrize(
    "change",
    [
        "p.data = p.data.clone()",
        "p.data = p.data.t()",
        "p.data = model[5].weight.data",
        "p.untyped_storage().resize_(256)",
        "p.requires_grad_(False)",
        "p.note = 1",
        "model[2].count.data.add_(1)",
        "model[2].count = p.data[0]",
        "model[3].weight = nn.Parameter(p.data)",
        "del optimizer.param_groups[0]['params'][6], optimizer.state[p]",
        "state['exp_avg'] = state['exp_avg'].clone()",
        "state['exp_avg'].data = state['exp_avg'].clone()",
        "state['other'] = state.pop('exp_avg')",
        "state['number'] = 1.0",
        "optimizer.state[p] = dict(state, step=torch.ones(()))",
        "optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))",
        "order.move_to_end('a')",
        "model[1]._forward_hooks[0] = abs",
    ],
)
def test_change_after_quiet_steps_is_captured(change):
    rank = Rank(lambda: Deep(0, 4, "cpu"), 0, Store())
    heap = Heap(rank.tensors.storages, isolated=True)
    model, (optimizer,) = rank.script.model, rank.script.optimizers
    for _ in range(45):
        rank.segment()
        image_of(rank, heap)
        rank.update()
    capturer = rank.tensors.capture._capturer
    assert capturer.layout._state_copies
    rank.segment()
    p = model[3].weight
    names = {"p": p, "model": model, "optimizer": optimizer, "state": optimizer.state[p]}
    exec(change, {"torch": torch, "nn": nn, "copy": copy, "order": rank.script.order} | names)
    incremental = image_of(rank, heap)
    values, expected = capturer.current.values, OptimizerValues({0: optimizer})
    assert list(map(id, values.tensors)) == list(map(id, expected.tensors))
    states = [tree[0, 0]["state"].values() for tree in (values.trees, expected.trees)]
    assert list(map(list, states[0])) == list(map(list, states[1]))
    fresh_layout = StorageLayout(expected)
    assert list(map(capturer.layout.describe, values.tensors)) == list(
        map(fresh_layout.describe, values.tensors)
    )
    assert not compare(image_of(rank, Heap(rank.tensors.storages, isolated=True)), incremental)


@pytest.mark.parametrize(
    ("use", "name"),
    [
        (random.random, "random"),
        (random.gauss, "random"),
        (np.random.rand, "numpy"),
        (np.random.randn, "numpy"),
        (lambda: torch.rand(1), "torch"),
    ],
)
def test_use_of_a_quiet_generator_is_noticed(use, name):
    generators = GlobalGenerators()
    for _ in range(2):  # a normal distribution's second value is only taken from a field
        assert not generators.used_since(generators.capture())
        before = generators.capture()
        use()
        assert list(generators.used_since(before)) == [name]


def test_repeated_sample_follows_a_storage_that_moves():
    tensor = torch.zeros(2, dtype=torch.uint8)
    selection = readings.Selection([tensor.untyped_storage()], sampled=True, is_reused=True)
    assert [readings.Reading(selection).values for _ in range(3)] == [[b"\0\0"]] * 3
    tensor.share_memory_().fill_(7)
    assert readings.Reading(selection).values == [b"\7\7"]


def test_handler_of_a_quiet_logger_is_found(tmp_path, monkeypatch):
    files, logger = object.__new__(LogFiles), logging.getLogger("quiet")
    before = files._attached()
    assert files._attached() == before
    handler = logging.FileHandler(tmp_path / "log", delay=True)
    monkeypatch.setattr(logger, "handlers", [handler])
    assert ("quiet", 0, handler) in files._attached()
    logger.removeHandler(handler)
    assert files._attached() == before
