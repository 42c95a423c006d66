"""On a GPU, planned checksums and comparisons give the defined results with few kernels."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from unittest import mock

import pytest
import torch

from keepstep.worker.tensors.checksums import ChecksumPlan
from keepstep.worker.tensors.device_budget import MINIMUM_BYTES, budget_of
from tests.cuda.lane import Lane
from tests.cuda.stub import control
from tests.support.mirror_work import lines_in_a_step, steady_step
from tests.support.random_tensors import defined_checksum, random_tensors
from tests.support.sent_gradients import SentGradients, check_random_changes, check_zeros

GPU = torch.device("cuda", 0)
MIB = 1 << 20


def assert_defined(plan: ChecksumPlan, tensors: list[torch.Tensor]) -> None:
    assert plan.run().tolist() == list(map(defined_checksum, tensors))


def checksum_random_tensors() -> None:
    for seed in range(2):
        tensors = random_tensors(seed, 60, MIB + 8000, "cuda")
        plan = ChecksumPlan(tensors, GPU)
        for granted_bytes in (1 << 30, 0):
            budget_of(GPU)._granted_bytes = granted_bytes
            assert_defined(plan, tensors)
            for tensor in tensors:
                tensor[-1:] = granted_bytes % 5


@pytest.mark.parametrize("allocator", ["", "expandable_segments:True"])
def test_plan_gives_the_defined_checksums(lane: Lane, allocator: str) -> None:
    lane.spawn(checksum_random_tensors, PYTORCH_CUDA_ALLOC_CONF=allocator)


def follow_storages() -> None:
    construct = torch._C._construct_storage_from_data_pointer
    rejected = []

    def only_on_host(address: int, device: torch.device, size_bytes: int) -> object:
        if device == GPU:
            rejected.append(address)
            raise TypeError("another PyTorch has other arguments")
        return construct(address, device, size_bytes)  # the stub needs it

    # Each of these has an allocation of its own.
    tensors = [torch.randn(11 * MIB // 4, device=GPU) for _ in range(2)]
    plan = ChecksumPlan(tensors, GPU)
    assert_defined(plan, tensors)
    with mock.patch.object(torch._C, "_construct_storage_from_data_pointer", only_on_host):
        assert_defined(ChecksumPlan(tensors, GPU), tensors)
    assert rejected

    before_bytes = torch.cuda.memory_allocated()
    storage = tensors[0].untyped_storage()
    storage.resize_(0)
    assert torch.cuda.memory_allocated() <= before_bytes - 11 * MIB
    with pytest.raises(RuntimeError, match="out of bounds"):
        plan.run()
    successor = torch.zeros(11 * MIB // 4, device=GPU)
    storage.resize_(11 * MIB)
    tensors[0].copy_(successor + 1)
    assert_defined(plan, tensors)


def test_plan_reads_no_memory_that_a_storage_has_left(lane: Lane) -> None:
    lane.spawn(follow_storages)


def compare_gradients() -> None:
    check_zeros("cuda")
    for seed in range(4):
        check_random_changes(seed, "cuda", 3001)
    # The groups are now larger than a temporary may be.
    with mock.patch("keepstep.worker.mirror.gradient_comparison._BATCH_BYTES", 1004):
        for seed in range(4):
            check_random_changes(seed, "cuda", 3001)


def test_only_changed_gradients_are_sent_again(lane: Lane) -> None:
    lane.spawn(compare_gradients)


def compare_in_little_memory() -> None:
    budget_of(GPU)._granted_bytes = 40 * MIB
    sent = SentGradients([torch.zeros(9 * MIB + 1, device=GPU)])
    sent.backward()
    sent.parameters[0].grad.mul_(0.5)
    torch.cuda.reset_peak_memory_stats()
    before_bytes = torch.cuda.memory_allocated()
    assert not sent.finish().missing
    assert torch.cuda.max_memory_allocated() - before_bytes <= MINIMUM_BYTES + 4 * MIB


def test_comparison_fits_what_the_copies_leave_of_the_budget(lane: Lane) -> None:
    lane.spawn(compare_in_little_memory)


def count_work() -> None:
    budget_of(GPU)._granted_bytes = 1 << 30
    kernels = []

    @contextlib.contextmanager
    def counting() -> Iterator[None]:
        with control.count() as counted:
            yield
        kernels[-1] += counted.kernels

    lines = []
    for tensors in (12, 96):
        with steady_step(tensors, "cuda") as step:
            lines.append(lines_in_a_step(step))
            kernels.append(0)
            step(counting)
    assert lines[1] <= lines[0] + 100 <= 4000, lines
    assert kernels[1] == kernels[0] <= 40, kernels

    kernels = []
    for count in (2, 24):
        plan = ChecksumPlan([layer[:-64] for layer in torch.zeros(count, MIB // 2, device=GPU)], GPU)
        kernels.append(0)
        with counting():
            plan.run()
    assert kernels[1] == kernels[0] <= 12, kernels


def test_kernels_and_python_work_do_not_grow_with_the_tensors(stub: Lane) -> None:
    stub.spawn(count_work)
