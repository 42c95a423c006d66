"""Keepstep's allocations on a GPU stay within its budget."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

from keepstep.model_aware.state.buffers import Buffers
from keepstep.model_aware.state.gradients import GradientSnapshot
from keepstep.transparent.tensors.storages import readings
from keepstep.worker.mirror import trial
from keepstep.worker.process.cuda_graphs import watch_captures
from keepstep.worker.tensors.checksums import checksums
from keepstep.worker.tensors.device_budget import MINIMUM_BYTES, budget_of, watch_peak_resets
from tests.cuda.lane import Lane
from tests.support.mirrored_rank import Net, Rank, WideNet
from tests.support.mirrors import mirror_nodes
from tests.transparent.harness import (
    JobDescription,
    Kill,
    Outcome,
    assert_equivalent,
    run_baseline,
    run_protected,
)

pytestmark = pytest.mark.timeout(900)

PEAK_MEMORY = Path(__file__).parent / "scripts" / "peak_memory.py"
FREE_BYTES = 48 << 20


def peaks(outcome: Outcome) -> tuple[int, int]:
    """Return the most bytes that any worker has allocated, and has reserved."""
    numbers = [int(word) for path in outcome.outputs.glob("peaks-*") for word in path.read_text().split()]
    return max(numbers[::2]), max(numbers[1::2])


@pytest.mark.usefixtures("baselines")
@pytest.mark.parametrize("layout", ["fsdp", "convolutions"])
def test_job_and_its_recovery_take_half_of_the_free_memory(tmp_path: Path, layout: str) -> None:
    job = JobDescription(PEAK_MEMORY, [layout], volatile=["peaks-*"], timeout_s=400)
    baseline = run_baseline(tmp_path / "baseline", job)
    allocated_bytes, reserved_bytes = peaks(baseline)
    job = dataclasses.replace(job, environment={"LIMIT_BYTES": str(reserved_bytes + FREE_BYTES)})
    outcome = run_protected(tmp_path / "protected", job, [Kill(6, at="clipped")])
    assert_equivalent(baseline, outcome)
    assert peaks(outcome)[0] - allocated_bytes <= (reserved_bytes + FREE_BYTES - allocated_bytes) // 2


@contextlib.contextmanager
def within_the_smallest_budget() -> Iterator[None]:
    torch.cuda.reset_peak_memory_stats()
    before_bytes = torch.cuda.memory_allocated()
    yield
    extra_bytes = torch.cuda.max_memory_allocated() - before_bytes
    assert extra_bytes <= 2 * MINIMUM_BYTES, extra_bytes


def checksum_awkward_tensors() -> None:
    def views(data: torch.Tensor) -> dict[str, torch.Tensor]:
        tensors = [data[1:], data.view(2048, -1).t(), *data.chunk(48), *data[:6000].chunk(3000)]
        return {str(index): tensor for index, tensor in enumerate(tensors)}

    on_host = torch.randn(6 << 20)
    on_gpu = on_host.cuda()
    with within_the_smallest_budget():
        assert checksums(views(on_gpu)) == checksums(views(on_host))


def read_large_tensors() -> None:
    on_host = [torch.randn(elements) for elements in (5, 5 << 20, 0, *[100_000] * 30)]
    on_gpu = [tensor.cuda() for tensor in on_host]
    with within_the_smallest_budget():
        assert readings.read(on_gpu).values == list(map(bytes, readings.read(on_host).values))


def retry_a_step() -> None:
    model = nn.Linear(2048, 3072).cuda()
    model.register_buffer("queue", torch.ones_like(model.weight))
    parameters = list(model.parameters())
    for parameter in parameters:
        parameter.grad = torch.ones_like(parameter)
    buffers = Buffers({"model": model})
    gradients = GradientSnapshot()
    gradients.reused = True
    with within_the_smallest_budget():
        buffers.watch()
        buffers.copy(["model.queue"], 0)
        gradients.save_snapshot(parameters)
        assert not buffers.changed()
    model.queue.data[0] = 2
    assert buffers.changed() == ["model.queue"]
    buffers.rollback(())
    assert model.queue.eq(1).all()
    for set_to_none in (False, True):
        model.zero_grad(set_to_none)
        gradients.rollback(parameters)
        assert all(parameter.grad.eq(1).all() for parameter in parameters)


def retry_a_sharded_step() -> None:
    dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1)
    model = fully_shard(nn.Linear(2048, 3072).cuda())
    parameters = list(model.parameters())
    for parameter in parameters:
        parameter.grad = torch.ones_like(parameter)
    gradients = GradientSnapshot()
    gradients.reused = True
    with within_the_smallest_budget():
        gradients.save_snapshot(parameters)
    for set_to_none in (False, True):
        model.zero_grad(set_to_none)
        gradients.rollback(parameters)
        assert all(parameter.grad.to_local().eq(1).all() for parameter in parameters)
    dist.destroy_process_group()


@pytest.mark.parametrize(
    "work", [checksum_awkward_tensors, read_large_tensors, retry_a_step, retry_a_sharded_step]
)
def test_large_work_fits_the_smallest_budget(lane: Lane, work) -> None:
    lane.spawn(work)


def reset_the_peak_after_a_validation() -> None:
    watch_peak_resets()
    for index, module in enumerate((torch.cuda, torch.accelerator)):
        device = torch.device("cuda", index)
        budget = budget_of(device)
        budget.step_ended()
        free_bytes, _ = torch.cuda.mem_get_info(device)
        torch.empty(free_bytes - FREE_BYTES, dtype=torch.uint8, device=device)
        torch.cuda.empty_cache()
        module.reset_peak_memory_stats(index)
        assert torch.cuda.max_memory_allocated(device) == 0
        budget.step_ended()
        assert MINIMUM_BYTES < budget.size_bytes <= FREE_BYTES // 2, budget.size_bytes


def test_peak_counts_although_the_script_resets_it(stub: Lane) -> None:
    stub.spawn(reset_the_peak_after_a_validation, CUDA_STUB_MEMORY_BYTES=str(256 << 20))


def update_beside_a_graph() -> None:
    watch_captures()
    half_bytes = (torch.cuda.mem_get_info()[0] - FREE_BYTES) // 2
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
        torch.empty(half_bytes, dtype=torch.uint8, device="cuda")[0].zero_()
    budget = budget_of(torch.device("cuda", 0))
    for _ in range(2):
        graph.replay()
        torch.empty(half_bytes, dtype=torch.uint8, device="cuda")
        budget.step_ended()
    assert MINIMUM_BYTES < budget.size_bytes <= FREE_BYTES // 2, budget.size_bytes


def test_pool_of_a_graph_is_not_free_memory(stub: Lane) -> None:
    stub.spawn(update_beside_a_graph, CUDA_STUB_MEMORY_BYTES=str(256 << 20))


def fail_to_allocate_in_a_trial() -> None:
    for place in ("_copied", "apply_update"):
        with mirror_nodes("a") as nodes, Rank(nodes, model=lambda: Net().cuda()) as rank:
            rank.check_rebuilds = False
            rank.backward()
            rank.update()
            with mock.patch.object(trial, place, side_effect=torch.OutOfMemoryError):
                rank.start().train(4)
            assert not rank.promised and not rank.mirror.has_full_snapshots
            assert "no room to check" in str(nodes.warnings)
            assert rank.train(2).promised == [6]


def have_no_room_for_a_trial() -> None:
    def adafactor(model: nn.Module) -> list[torch.optim.Optimizer]:
        return [torch.optim.Adafactor([model.first.weight])]

    with mirror_nodes("a") as nodes, Rank(nodes, adafactor, lambda: WideNet().cuda()) as rank:
        rank.check_rebuilds = False
        assert not rank.start().train(4).promised
        assert "no room to check" in str(nodes.warnings)


@pytest.mark.parametrize("work", [fail_to_allocate_in_a_trial, have_no_room_for_a_trial])
def test_trial_without_memory_is_reported_and_has_no_result(lane: Lane, work) -> None:
    lane.spawn(work)
