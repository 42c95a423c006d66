"""A pipeline step that was interrupted while it waited for a peer can be repeated."""

from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.distributed import pipelining
from torch.testing._internal.distributed.fake_pg import FakeStore

from keepstep.model_aware.parallel.pipelines import patch_pipeline_schedules

pytestmark = pytest.mark.slow


class Peer:
    """Sends tensors of ones, and is lost at the wait of the given number."""

    def __init__(self, lost_at=None):
        self.lost_at = lost_at
        self.waits = 0

    def exchange(self, operations):
        for operation in operations:
            if operation.op is dist.irecv:
                operation.tensor.detach().fill_(1)
        return [self]

    def wait(self):
        self.waits += 1
        if self.waits == self.lost_at:
            raise ConnectionError


@pytest.fixture
def last_of_two_ranks(monkeypatch):
    # In some releases, the stages first vote on whether they all know their shapes.
    monkeypatch.setattr(dist, "recv", lambda vote, **options: vote.fill_(1))
    dist.init_process_group("fake", rank=1, world_size=2, store=FakeStore())
    yield
    dist.destroy_process_group()


@pytest.mark.parametrize(
    ("name", "indices"), [("ScheduleGPipe", [1]), ("Schedule1F1B", [1]), ("ScheduleInterleaved1F1B", [1, 3])]
)
def test_repeated_step_has_the_same_gradients(last_of_two_ranks, name, indices):
    layers = torch.nn.ModuleList(torch.nn.Linear(3, 3) for _ in indices)
    example = torch.ones(1, 3, requires_grad=True)
    stages = [
        pipelining.PipelineStage(layer, index, indices[-1] + 1, torch.device("cpu"), example, example)
        for layer, index in zip(layers, indices, strict=True)
    ]
    schedule = getattr(pipelining, name)(stages if len(stages) > 1 else stages[0], 4, torch.nn.MSELoss())
    patch_pipeline_schedules()

    def gradients_with(peer):
        layers.zero_grad()
        with mock.patch.object(pipelining.schedules, "_batch_p2p", lambda ops, desc=None: peer.exchange(ops)):
            schedule.step(target=torch.arange(12.0).view(4, 3))
        return [parameter.grad.tolist() for parameter in layers.parameters()]

    gradients_with(Peer())  # the first step also initializes the stages
    healthy = Peer()
    expected = gradients_with(healthy)
    assert healthy.waits >= 4
    for wait in range(1, healthy.waits + 1):
        with pytest.raises(ConnectionError):
            gradients_with(Peer(lost_at=wait))
        assert gradients_with(Peer()) == expected
