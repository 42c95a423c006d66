"""The stub behaves like the CUDA runtime under plain PyTorch. Each case runs in a process of its own."""

from __future__ import annotations

import copy
import ctypes
import gc
import os
import resource
import threading
from collections.abc import Callable

import pytest
import torch

from tests.cuda.lane import Lane
from tests.cuda.stub import control

LATENCY_MS = 1000  # long enough for a few Python statements on a busy machine


def gradients_match_the_cpu() -> None:
    host = torch.nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0)
    host.norm1 = torch.nn.RMSNorm(8)
    torch.nn.init.normal_(host.norm1.weight)
    device, samples = copy.deepcopy(host).to("cuda:1"), torch.randn(3, 2, 8)
    host(samples).sin().sum().backward()
    device(samples.to("cuda:1")).sin().sum().backward()
    for expected, actual in zip(host.parameters(), device.parameters(), strict=True):
        torch.testing.assert_close(actual.grad.cpu(), expected.grad, atol=1e-4, rtol=1e-4)
    with torch.autocast("cuda", torch.bfloat16):
        assert device.linear1(samples.to("cuda:1")).dtype == torch.bfloat16


def operators_match_the_cpu() -> None:
    for compute in (
        lambda x: ((x << 3 | 1) & 0xFF ^ 5) % 7,
        lambda x: x.clone().bitwise_and_(6).bitwise_right_shift_(1).mul_(3),
        lambda x: torch.bitwise_and(x, 3, out=x.new_empty(0)),
        lambda x: torch.where(x > 4, 2**x, 0) // 3,
        lambda x: (1 - x.bfloat16() / 4).view(torch.int16).sum(1),
        lambda x: x[[2, 0]].cumsum(1).topk(2).values,
        lambda x: torch.nn.functional.cross_entropy(x.float(), x[:, 0] % 3),
        lambda x: torch.nn.functional.embedding(x % 3, x.float()),
        lambda x: torch.conv1d(x.float(), x.float()[None]),
    ):
        host = torch.arange(12).view(3, 4)
        torch.testing.assert_close(compute(host.cuda()).cpu(), compute(host))
    matrix = torch.randn(4, 4).bfloat16()
    product = torch.mm(matrix.cuda(), matrix.cuda(), out_dtype=torch.float32)
    torch.testing.assert_close(product.cpu(), matrix.float() @ matrix.float())


def mixed_devices_are_rejected() -> None:
    for other in ("cpu", "cuda:1"):
        with pytest.raises(RuntimeError, match="same device"):
            torch.ones(2, device="cuda:0") + torch.ones(2, device=other)


def each_device_has_its_own_generator() -> None:
    def mask() -> list[float]:
        return torch.dropout(torch.ones(99, device="cuda:1"), 0.5, True).tolist()

    host, other, own = torch.get_rng_state(), torch.cuda.get_rng_state(0), torch.cuda.get_rng_state(1)
    first = mask()
    assert mask() != first
    torch.cuda.set_rng_state(own, 1)
    assert mask() == first
    assert torch.equal(host, torch.get_rng_state()) and torch.equal(other, torch.cuda.get_rng_state(0))


def the_host_cannot_read_device_memory() -> None:
    tensor, (_, pipe) = torch.ones(4, device="cuda"), os.pipe()
    with pytest.raises(OSError, match="Bad address"):
        os.write(pipe, (ctypes.c_char * 4).from_address(tensor.data_ptr()))


def cuda_is_unusable_after_a_fork() -> None:
    def available_in_child() -> bool:
        if (pid := os.fork()) == 0:
            os._exit(control.library.cudaSetDevice(0))
        return os.waitpid(pid, 0)[1] == 0

    assert torch.cuda.device_count() == 8 and available_in_child()  # counted through NVML
    assert torch.cuda.is_available() and not available_in_child()


def pinned_copies_are_asynchronous() -> None:
    source, target = torch.ones(4, device="cuda"), torch.zeros(4).pin_memory()
    assert target.is_pinned() and not torch.zeros(4).is_pinned()
    control.configure(copy_ms=LATENCY_MS)
    with control.count() as counted:
        target.copy_(source, non_blocking=True)
        assert target.sum() == 0
        torch.cuda.synchronize()
    assert target.sum() == 4
    assert counted == control.Counters(host_waits=1, synchronizations=1, host_copies=1, host_copy_bytes=16)


def reads_from_the_device_are_counted() -> None:
    tensor = torch.ones(2, 3, device="cuda")
    for read in (
        tensor.cpu,
        tensor.t()[1:].cpu,
        tensor.sum().item,
        tensor.nonzero,
        lambda: tensor[tensor > 0],
    ):
        with control.count() as counted:
            read()
        assert (counted.host_copies, counted.synchronizations) == (1, 1), (read, counted)
    with control.count() as counted:
        (tensor * 2).clone().sum()
    assert counted == control.Counters(kernels=3), counted


def a_cuda_error_persists() -> None:
    tensor, event = torch.ones(1, device="cuda"), torch.cuda.current_stream().record_event()
    control.inject_cuda_error()
    for call in (tensor.sin, tensor.item, event.query, torch.cuda.synchronize, tensor.sin):
        with pytest.raises(torch.AcceleratorError, match="uncorrectable ECC error"):
            call()


def a_stuck_kernel_blocks_only_its_stream() -> None:
    tensor, side = torch.ones(1, device="cuda"), torch.cuda.Stream()
    with torch.cuda.stream(side):
        control.launch_stuck_kernel()
        tensor.sin()  # the host runs ahead
    assert (tensor + 1).item() == 2 and not side.query()
    waiter = threading.Thread(target=torch.cuda.synchronize, daemon=True)
    waiter.start()
    waiter.join(0.3)
    assert waiter.is_alive()


def a_waiting_kernel_holds_back_all_streams() -> None:
    tensor = torch.ones(1, device="cuda")
    pinned = torch.zeros(1).pin_memory()
    with torch.cuda.stream(side := torch.cuda.Stream()):
        control.launch_stuck_kernel()
        side.record_event()
    assert (tensor + 1).item() == 2  # overlaps with the running kernel
    with torch.cuda.stream(side):
        tensor.sin()
    for launch in (tensor.sin, lambda: pinned.copy_(tensor, non_blocking=True), torch.cuda.Event().record):
        with torch.cuda.stream(other := torch.cuda.Stream()):
            assert other.query()
            launch()
            assert not other.query()


def the_default_stream_holds_back_all_streams() -> None:
    control.launch_slow_kernel(LATENCY_MS / 1000)
    with torch.cuda.stream(torch.cuda.Stream()):
        assert torch.ones(1, device="cuda").item() == 1
    assert torch.cuda.default_stream().query()


def synchronization_can_spin() -> None:
    tensor = torch.ones(1, device="cuda")
    sleeps = {}
    for spin in (False, True):
        control.configure(copy_ms=LATENCY_MS, spin=spin)
        before = resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw
        tensor.cpu()
        sleeps[spin] = resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw - before
    assert sleeps[True] < sleeps[False] / 2, sleeps


def unimplemented_calls_fail() -> None:
    with pytest.raises(torch.AcceleratorError, match="not supported"):
        torch.cuda._sleep(1)


def a_segment_grows_and_shrinks() -> None:
    first, second = (torch.full((20 << 20,), value, dtype=torch.uint8, device="cuda") for value in (1, 2))
    [segment] = torch.cuda.memory_snapshot()
    assert segment["is_expandable"] and torch.cuda.mem_get_info()[0] == 60 << 20
    with pytest.raises(torch.OutOfMemoryError):
        first.new_empty(80 << 20)
    del first
    torch.cuda.empty_cache()
    assert torch.cuda.mem_get_info()[0] == 80 << 20
    assert second.repeat(3).cpu().eq(2).all()  # across several mappings
    the_host_cannot_read_device_memory()
    del second
    gc.collect()
    torch.cuda.empty_cache()
    assert torch.cuda.mem_get_info()[0] == 100 << 20


def uses_gpus_five_and_two() -> None:
    assert torch.cuda.device_count() == 2
    assert not torch.cuda.can_device_access_peer(0, 1)
    torch.cuda.set_device(1)
    torch.ones(1, device="cuda", requires_grad=True).sin().backward()
    assert control.gpus_with_context() == [2], control.gpus_with_context()
    with pytest.raises(RuntimeError, match="invalid device ordinal"):
        torch.cuda.set_device(2)


def has_no_gpu() -> None:
    assert not torch.cuda.is_available()


@pytest.mark.parametrize(
    "case",
    [
        gradients_match_the_cpu,
        operators_match_the_cpu,
        mixed_devices_are_rejected,
        each_device_has_its_own_generator,
        the_host_cannot_read_device_memory,
    ],
)
def test_device_semantics(lane: Lane, case: Callable[[], None]) -> None:
    lane.spawn(case)


@pytest.mark.parametrize(
    "case",
    [
        cuda_is_unusable_after_a_fork,
        pinned_copies_are_asynchronous,
        reads_from_the_device_are_counted,
        a_cuda_error_persists,
        a_stuck_kernel_blocks_only_its_stream,
        synchronization_can_spin,
        unimplemented_calls_fail,
    ],
)
def test_switches_and_counters(stub: Lane, case: Callable[[], None]) -> None:
    stub.spawn(case)


@pytest.mark.parametrize(
    "case", [a_waiting_kernel_holds_back_all_streams, the_default_stream_holds_back_all_streams]
)
def test_one_hardware_queue(stub: Lane, case: Callable[[], None]) -> None:
    stub.spawn(case, CUDA_DEVICE_MAX_CONNECTIONS="1")


def test_expandable_segments(stub: Lane) -> None:
    stub.spawn(
        a_segment_grows_and_shrinks,
        PYTORCH_CUDA_ALLOC_CONF="expandable_segments:True",
        CUDA_STUB_MEMORY_BYTES=str(100 << 20),
    )


@pytest.mark.parametrize("visible", ["5,2", "5,2,-1,3", "GPU-05,GPU-02", ""])
def test_cuda_visible_devices(stub: Lane, visible: str) -> None:
    stub.spawn(uses_gpus_five_and_two if visible else has_no_gpu, CUDA_VISIBLE_DEVICES=visible)
