"""A storage is read again when the version counter of any tensor that views it has moved."""

import pytest
import torch

from keepstep.transparent.snapshot import Heap
from keepstep.transparent.tensors.serving.served_state import ServedState
from keepstep.transparent.tensors.storages import slots
from tests.support.tensor_ranks import SMALL, Rank, Script, Store


@pytest.mark.parametrize("written", [0, 1])
def test_write_through_either_alias_of_a_frozen_weight_is_captured(written, monkeypatch):
    monkeypatch.setattr(slots.Slots, "_check_trusted", lambda *_: [])  # leaves the sample and the versions
    weight = torch.zeros(1 << 19)
    aliases = [weight, weight.data]
    rank = Rank(lambda: Script(0, SMALL, "cpu"), 0, Store())
    heap = Heap(rank.tensors.storages, isolated=True)

    def captured_fingerprint():
        with rank.running():
            rank.tensors.capture.before_capture(rank.script.optimizer(0))
            assert not heap.capture([], aliases).problems
            rank.tensors.capture.after_capture()
        return rank.tensors._served.slots.find(weight.untyped_storage()).fingerprint

    before = [captured_fingerprint() for _ in range(4)]
    aliases[written][777] = 1
    assert captured_fingerprint() not in before


def test_gradient_that_views_a_freed_storage_is_not_read():
    flat, parameter, gradients = torch.ones(100), torch.nn.Parameter(torch.ones(80)), ServedState().gradients
    parameter.grad = flat[20:]
    flat.untyped_storage().resize_(0)
    gradients.before_capture({"weight": parameter})
    assert gradients.sample().values == [b""]
