"""A replacement's gradients get the placements of the lost rank's, whatever its warm-up has produced."""

import json
import threading

import pytest
import torch
from torch.distributed.tensor import Partial, Replicate, Shard

from keepstep.transparent.problems import RestoreError
from keepstep.transparent.tensors.serving.gradients import Gradients
from tests.unit.worker.mirror.test_dtensors import last_of_four_ranks, placed

pytestmark = pytest.mark.slow


@pytest.fixture
def weight():
    with last_of_four_ranks() as (_, model):
        yield model()[1]


def restored(weight, lost, warm_up, *, is_recorded=True):
    """Return the gradient that `place` leaves, and its bytes."""
    source, target = (Gradients(threading.RLock(), lambda: None) for _ in range(2))
    weight.grad = placed(weight, lost)
    source.before_capture({"weight": weight})
    target.shardings = json.loads(json.dumps(source.shardings)) if is_recorded else None
    weight.grad = None if warm_up is None else placed(weight, warm_up)
    data = target.place({"weight": weight}, {"weight": str(torch.float32)}, {})["weight"]
    return weight.grad, data


@pytest.mark.parametrize("lost", [Shard(0), Shard(1), Replicate(), Partial()], ids=repr)
@pytest.mark.parametrize("warm_up", [None, Shard(0), Replicate(), Partial()], ids=repr)
def test_gradient_gets_the_recorded_placement(weight, lost, warm_up):
    gradient, data = restored(weight, lost, warm_up)
    assert gradient.placements == (lost,)
    assert data.numel() == placed(weight, lost).to_local().nbytes
    assert not data.any()


def test_snapshot_of_an_earlier_release_keeps_the_placement_of_the_warm_up(weight):
    gradient, _ = restored(weight, Partial(), Partial(), is_recorded=False)
    assert gradient.placements == (Partial(),)


def test_unknown_placement_is_an_error(weight):
    with pytest.raises(
        RestoreError, match=r"gradient of weight cannot be recreated: the placement Partial\(max\)"
    ):
        restored(weight, Partial("max"), None)
