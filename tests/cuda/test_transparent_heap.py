"""Quiet CUDA objects are checked in batches without a wait for the device, and their changes are still captured."""

from __future__ import annotations

import weakref

import torch

from keepstep.transparent.snapshot import Heap, compare
from tests.cuda.lane import Lane
from tests.cuda.stub import control
from tests.unit.transparent.snapshot.driver import InlineStorages


class StorageAddresses(InlineStorages):
    def describe(self, storage, *tensors):
        return storage.data_ptr()


class FusedLoss(torch.autograd.Function):
    @staticmethod
    def forward(ctx, weight):
        ctx.save_for_backward(weight)
        return weight.sum()

    @staticmethod
    def backward(ctx, gradient):
        return gradient.expand_as(*ctx.saved_tensors)


def change_quiet_objects() -> None:
    weights = [torch.nn.Parameter(torch.ones(4, device="cuda")) for _ in range(8)]
    losses = list(map(FusedLoss.apply, weights))
    torch.autograd.backward(losses)
    events = [torch.cuda.Event() for _ in weights]
    state = [weights, losses, events]
    heap = Heap(StorageAddresses(), isolated=True)
    with control.count() as counts:
        for _ in range(14):
            assert not heap.capture([], state).problems
    assert (counts.host_copies, counts.synchronizations) == (0, 0), counts
    batched = {key for batch in heap._walker._traversal.batches() for key in batch.members}
    assert batched.issuperset(map(id, weights + losses + events))

    storage = weakref.ref(losses[2].untyped_storage())
    losses[2] = FusedLoss.apply(weights[2])
    assert storage() is None
    weights[5].data = weights[5].data.cpu()
    del events[3]
    fresh = Heap(StorageAddresses(), isolated=True)
    assert not heap.capture([], state).problems
    assert not fresh.capture([], state).problems
    assert not compare(fresh.image(), heap.image())


def test_changes_to_quiet_cuda_objects_are_captured(stub: Lane) -> None:
    stub.spawn(change_quiet_objects)
