"""The stub captures and replays CUDA graphs under plain PyTorch, and enforces the rules of a capture."""

from __future__ import annotations

import contextlib
import ctypes
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist

from tests.cuda.lane import TIMEOUT_S, Lane
from tests.cuda.stub import control
from tests.cuda.test_stub_nccl import BLOCKED_S, WITHOUT_WATCHDOG, connect, cuda

MODES = {"global": 0, "thread_local": 1, "relaxed": 2}  # cudaStreamCaptureMode
INVALIDATED, UNJOINED = 901, 904  # cudaError_t


def only_a_replay_computes() -> None:
    total = cuda(0, 0)
    pinned = torch.ones(2).pin_memory()
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph()), control.count() as counted:
        total += pinned.to("cuda", non_blocking=True)
        quotient = (6 * total).long() // total.long()
    assert total.tolist() == [0, 0] and counted.captured and not counted.kernels
    version = total._version
    graph.replay()
    torch.cuda.synchronize()
    pinned.fill_(2)
    graph.replay()
    assert total.tolist() == [3, 3] and quotient.tolist() == [6, 6] and total._version == version
    captured_memory = total.data
    total.data = cuda(0, 0)
    graph.replay()
    assert total.tolist() == [0, 0] and captured_memory.tolist() == [5, 5]


def replayed_backward_equals_eager_without_hooks() -> None:
    model = torch.nn.Sequential(torch.nn.Embedding(4, 8), torch.nn.Dropout(), torch.nn.Linear(8, 2)).cuda()
    tokens = cuda(1, 3, dtype=torch.int64)
    hook_calls = []
    model[0].weight.register_post_accumulate_grad_hook(lambda _: hook_calls.append(None))

    def backward() -> None:
        model.zero_grad()
        model(tokens).square().sum().backward()

    def gradients(run: Callable[[], None]) -> list[object]:
        torch.manual_seed(0)
        return [run() or model[0].weight.grad.tolist() for _ in range(2)]

    expected = gradients(backward)
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
        backward()
    assert gradients(graph.replay) == expected and expected[0] != expected[1]
    assert len(hook_calls) == 3


def result_of_capture(call: Callable[[], object], mode: str, thread_mode: str | None = None) -> int:
    """Make the call during a capture, from another thread if that has a mode. PyTorch survives no failed capture."""

    def call_in_thread() -> None:
        control.library.cuThreadExchangeStreamCaptureMode(ctypes.byref(ctypes.c_int(MODES[thread_mode])))
        call()

    stream = torch.cuda.Stream(priority=-1)
    handle = ctypes.c_void_p(stream.cuda_stream)
    assert not control.library.cudaStreamBeginCapture(handle, MODES[mode])
    with torch.cuda.stream(stream), contextlib.suppress(RuntimeError), ThreadPoolExecutor(1) as pool:
        pool.submit(call_in_thread).result() if thread_mode else call()
    result = control.library.cudaStreamEndCapture(handle, ctypes.byref(ctypes.c_void_p()))
    control.library.cudaGetLastError()
    return result


def unsafe_calls_depend_on_both_modes() -> None:
    side = torch.cuda.Stream()
    event = side.record_event()

    def allocate() -> None:
        control.library.cudaMalloc(ctypes.byref(ctypes.c_void_p()), ctypes.c_size_t(8))

    forbidden = {("global", None), ("thread_local", None), ("global", "global")}
    for call in (event.query, event.synchronize, side.query, side.synchronize, allocate):
        for modes in ((mode, thread_mode) for mode in MODES for thread_mode in (None, *MODES)):
            assert result_of_capture(call, *modes) == INVALIDATED * (modes in forbidden), (call, modes)


def conflicts_are_errors_in_relaxed_mode_too() -> None:
    current = torch.cuda.current_stream
    side = torch.cuda.Stream()
    value = cuda(0)
    event = torch.cuda.Event()
    for call in (
        value.item,
        lambda: current().query(),
        lambda: current().record_event(event).query(),
        lambda: current().wait_stream(side),
        lambda: torch.cuda.default_stream().wait_stream(current()),
    ):
        assert result_of_capture(call, "relaxed") == INVALIDATED, call
    assert result_of_capture(torch.cuda.synchronize, "relaxed", "relaxed") == INVALIDATED
    with pytest.raises(RuntimeError, match="last recorded in a capturing stream"):
        event.query()
    assert side.record_event(event).query()

    def fork() -> None:
        side.wait_stream(current())
        with torch.cuda.stream(side):
            value.add_(1)

    assert result_of_capture(fork, "relaxed") == UNJOINED
    assert result_of_capture(lambda: fork() or current().wait_stream(side), "global") == 0


def exchange(sent: torch.Tensor, received: torch.Tensor) -> None:
    """Both ranks send first, which ends only if the batch is one NCCL group."""
    peer = 1 - dist.get_rank()
    batch = [dist.P2POp(dist.isend, sent, peer), dist.P2POp(dist.irecv, received, peer)]
    for work in dist.batch_isend_irecv(batch):
        work.wait()


def replay_collectives_and_end(end: Callable[[], None]) -> None:
    rank = connect()
    value = cuda(rank)
    received = cuda(-1)
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
        exchange(value, received)
        dist.all_reduce(value, async_op=True).wait()
        value += rank
    assert (value.item(), received.item()) == (rank, -1)
    for _ in range(2):
        graph.replay()
        dist.all_reduce(cuda(0))
    assert (value.item(), received.item()) == (3 + rank, 2 - rank)
    ending = threading.Thread(target=end)
    ending.start()
    ending.join(5 * BLOCKED_S)
    assert ending.is_alive()
    graph.reset()
    ending.join(TIMEOUT_S)
    assert not ending.is_alive()


def abort_waits_for_the_graph() -> None:
    replay_collectives_and_end(dist.distributed_c10d._abort_process_group)


def destruction_waits_for_the_graph() -> None:
    replay_collectives_and_end(dist.destroy_process_group)


@pytest.mark.parametrize(
    "case",
    [
        only_a_replay_computes,
        replayed_backward_equals_eager_without_hooks,
        unsafe_calls_depend_on_both_modes,
        conflicts_are_errors_in_relaxed_mode_too,
    ],
)
def test_capture(stub: Lane, case: Callable[[], None]) -> None:
    stub.spawn(case)


@pytest.mark.parametrize("case", [abort_waits_for_the_graph, destruction_waits_for_the_graph])
def test_captured_collectives(stub: Lane, case: Callable[[], None]) -> None:
    stub.spawn(case, ranks=2, **WITHOUT_WATCHDOG)
