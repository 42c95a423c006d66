"""CUDA tensors inside protected values keep their content and device type, and share one copy to the host."""

from __future__ import annotations

import torch

from keepstep.worker.tensors import serialization
from tests.cuda.lane import Lane
from tests.cuda.stub import control


def round_trip() -> None:
    torch.cuda.set_device(1)
    grid = torch.randn(3, 5, device="cuda")
    tensors = [
        grid > 0,
        grid.t(),
        grid.bfloat16()[:, ::2],
        grid.sum().long(),
        grid[:0],
        grid[1:2, 2],
        grid.cpu(),
    ]
    control.configure(copy_ms=50)
    with control.count() as counted:
        data = serialization.to_bytes(tensors)
    assert (counted.host_copies, counted.synchronizations) == (1, 1), counted
    torch.cuda.set_device(2)
    for original, restored in zip(tensors, serialization.from_bytes(data), strict=True):
        assert str(restored.device) == ("cuda:2" if original.is_cuda else "cpu")
        torch.testing.assert_close(restored.cpu(), original.cpu(), rtol=0, atol=0)


def test_round_trip_to_another_gpu(stub: Lane) -> None:
    stub.spawn(round_trip)
