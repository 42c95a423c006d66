"""What is derived once from the optimizers' tensors equals what would be derived anew."""

import random

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from keepstep.transparent.tensors.storages import layout, readings
from keepstep.transparent.tensors.storages.layout import OptimizerValues, StorageLayout


def stepped_optimizer():
    parameters = [torch.nn.Parameter(torch.rand(4, 4)) for _ in range(2)]
    optimizer = torch.optim.SGD(parameters, momentum=0.9)
    sum(parameters).sum().backward()
    optimizer.step()
    return optimizer


@pytest.mark.parametrize("surveys", [0, 8], ids=["compared", "guarded"])
@pytest.mark.parametrize(
    "change",
    [
        "p.data = p.data.clone()",
        "p.data = p.data.t()",
        "p.data = p.data.view(-1)",
        "p.untyped_storage().resize_(0)",
        "torch.utils.swap_tensors(p, torch.nn.Parameter(p.data.clone()))",
        "o.state[p]['momentum_buffer'].t_()",
        "o.state[p]['momentum_buffer'] = torch.zeros_like(p)",
        "o.state.pop(p)",
        "o.param_groups[0]['params'].reverse()",
    ],
)
def test_layout_does_not_cover_changed_tensors(change, surveys):
    optimizer = stepped_optimizer()
    kept = StorageLayout(OptimizerValues({0: optimizer}))
    assert all(kept.covers(OptimizerValues({0: optimizer})) for _ in range(surveys))
    assert (kept._guard is not None) == bool(surveys)
    exec(change, {"torch": torch, "o": optimizer, "p": optimizer.param_groups[0]["params"][1]})
    assert not kept.covers(OptimizerValues({0: optimizer}))


def test_toggling_requires_grad_rarely_builds_a_guard(monkeypatch):
    built = []
    build = layout.TensorGuard
    monkeypatch.setattr(layout, "TensorGuard", lambda tensors: built.append(None) or build(tensors))
    optimizer = stepped_optimizer()
    kept = StorageLayout(OptimizerValues({0: optimizer}))
    for step in range(100):
        optimizer.param_groups[0]["params"][0].requires_grad_(step % 2 == 0)
        assert kept.covers(OptimizerValues({0: optimizer}))
    assert len(built) < 8


def check_samples(devices):
    """Checkpoints store digests of samples, so the choice of bytes must never change."""
    rng = random.Random(0)
    for _ in range(20):
        contents = [rng.randbytes(rng.choice([0, 1, 64, 65, rng.randrange(5000)])) for _ in range(5)]
        tensors = [torch.tensor(list(data), dtype=torch.uint8).to(rng.choice(devices)) for data in contents]
        samples = [data[:: len(data) // 24 | 1] if len(data) > 64 else data for data in contents]
        for blocks in (tensors, [tensor.untyped_storage() for tensor in tensors]):
            assert readings.sample(blocks).values == samples
            assert readings.sample(blocks).joined == b"".join(samples)
            assert list(map(bytes, readings.read(blocks).values)) == contents


@pytest.mark.usefixtures("either_implementation")
def test_samples_are_evenly_spaced_bytes():
    check_samples(["cpu"])


def test_device_with_only_empty_tensors_is_not_read():
    blocks = [torch.empty(0, device="meta"), torch.ones(1, dtype=torch.uint8)]
    assert readings.sample(blocks).values == [b"", b"\1"]


@pytest.mark.usefixtures("either_implementation")
def test_selection_follows_memory_that_moves_or_is_freed():
    moved, freed = torch.zeros(2, dtype=torch.uint8), torch.zeros(2, dtype=torch.uint8)
    selection = readings.Selection([moved, freed], sampled=True)
    assert readings.Reading(selection).values == [b"\0\0", b"\0\0"]
    moved.share_memory_().fill_(7)
    freed.untyped_storage().resize_(0)
    assert readings.Reading(selection).values == [b"\7\7", b""]


@pytest.mark.usefixtures("either_implementation")
def test_dispatch_mode_does_not_see_the_gather():
    class Rejecting(TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            raise AssertionError(func)

    tensor = torch.ones(3, dtype=torch.uint8)
    with Rejecting(), torch.device("meta"):
        assert readings.sample([tensor]).values == [b"\1\1\1"]
