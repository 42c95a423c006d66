"""Keepstep's GPU work neither enters a script's CUDA graph nor invalidates its capture, in both modes."""

from __future__ import annotations

import ctypes
import os
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

import keepstep
from keepstep.transparent.tensors.digests import CallRecorder
from keepstep.transparent.tensors.storages.memory import DeviceOrder
from keepstep.worker.process import cuda_graphs
from keepstep.worker.transfer.pinned import DeviceBuffer
from tests.cuda.lane import TIMEOUT_S, Lane, command_line
from tests.cuda.stub import control
from tests.cuda.test_stub_graphs import exchange
from tests.cuda.test_stub_nccl import BLOCKED_S
from tests.cuda.test_transparent_costs import start_ddp
from tests.integration.jobs import assert_identical
from tests.support.waiting import wait_until
from tests.transparent.harness import JobDescription, Kill, check
from tests.transparent.harness.drills import Drills

pytestmark = [pytest.mark.timeout(300), pytest.mark.usefixtures("stub")]

GRAPHED = Path(__file__).parent / "scripts" / "graphed.py"
NCCL_FLOAT = 7
NCCL_SUM = 0
POOLED_STREAMS = 32  # of each priority
LARGE = ("--rows", "70000")  # too many gradients to copy at each step, so they are watched


def test_mirror_rebuilds_the_updates_of_a_replayed_backward(tmp_path: Path) -> None:
    job = JobDescription(GRAPHED, ["own-weights", *LARGE])
    [incident] = check(tmp_path, job, [Kill(11, at="replayed")]).incidents
    assert incident["rebuilt_from_mirrors"]


def test_graph_is_drilled_and_recovered_from_a_replica(tmp_path: Path) -> None:
    job = JobDescription(GRAPHED, ["replicas", *LARGE])
    [incident] = check(tmp_path, job, [Drills(step=8), Kill(12, at="replayed")]).incidents
    assert incident["bit_exact"]


def test_recovery_leaves_a_survivors_capture_valid(tmp_path: Path) -> None:
    job = JobDescription(GRAPHED, ["replicas", "--capture-s", "8"])
    [incident] = check(tmp_path, job, [Kill(6, at="capturing", by=0)]).incidents
    assert "restarted_in_place" not in incident


@pytest.mark.parametrize("layout", ["ddp", "fsdp"])
def test_graph_with_collectives_trains_and_exits_as_under_torchrun(tmp_path: Path, layout: str) -> None:
    check(tmp_path, JobDescription(GRAPHED, [layout], spares=0))


def capture_an_exchange() -> None:
    start_ddp()
    rank = dist.get_rank()
    sent, received = torch.zeros(2, 1, device="cuda")
    exchange(sent, received)
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
        exchange(sent, received)
    for value in (10, 20):
        sent.fill_(value + rank)
        graph.replay()
        assert received.item() == value + 1 - rank


def test_captured_two_way_exchange_stays_grouped(stub: Lane) -> None:
    job = stub.run(capture_an_exchange)
    assert job.status == 0, job.output


def capture_the_first_collective_of_a_group() -> None:
    start_ddp()
    group = dist.new_group()
    dist.barrier(group)
    value = torch.ones(1, device="cuda")
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
        dist.all_reduce(value, group=group, async_op=True).wait()
    graph.replay()
    dist.all_reduce(value, group=group)
    assert value.item() == 4


def test_first_collective_after_a_barrier_can_be_captured(stub: Lane) -> None:
    job = stub.run(capture_the_first_collective_of_a_group)
    assert job.status == 0, job.output


_graphs: list[torch.cuda.CUDAGraph] = []


def capture_on_a_lent_communicator() -> None:
    start_ddp()
    communicator = dist.group.WORLD._get_backend(torch.device("cuda"))._comm_ptr()
    value = torch.ones(1, device="cuda")
    _graphs.append(torch.cuda.CUDAGraph())
    with torch.cuda.graph(_graphs[0]):
        data = value.data_ptr()
        stream = torch.cuda.current_stream().cuda_stream
        arguments = (data, data, 1, NCCL_FLOAT, NCCL_SUM, communicator, stream)
        assert not control.nccl_library().ncclAllReduce(*map(ctypes.c_size_t, arguments))
    _graphs[0].replay()
    assert value.item() == 2


def test_job_exits_with_a_librarys_collective_in_a_live_graph(stub: Lane) -> None:
    job = stub.run(capture_on_a_lent_communicator)
    assert job.status == 0, job.output


# ---- single parts -------------------------------------------------------------------------------


def threads_read_the_gpu_during_a_capture() -> None:
    data = torch.arange(8, dtype=torch.uint8, device="cuda")
    buffer = DeviceBuffer(data)
    order = DeviceOrder()
    order.mark()

    def serve() -> list[int]:
        buffer.read(0, memoryview(chunk := bytearray(8)))
        return list(chunk)

    def verify() -> list[int]:
        with order.reading():
            return data.tolist()

    for read in (serve, verify):
        for _ in range(POOLED_STREAMS):
            with (
                torch.cuda.graph(torch.cuda.CUDAGraph(), stream=torch.cuda.Stream(priority=-1)),
                ThreadPoolExecutor(1) as pool,
            ):
                data.zero_()
                assert pool.submit(read).result() == list(range(8))


def device_waits_and_captures_take_turns() -> None:
    cuda_graphs.watch_captures()
    value = torch.zeros(1, device="cuda")

    def synchronize(timeout_s: float, entered: threading.Event) -> bool:
        cuda_graphs.select_gpu(0)
        with cuda_graphs.between_captures(timeout_s) as is_allowed:
            entered.set()
            if is_allowed:
                time.sleep(BLOCKED_S)
                torch.cuda.synchronize()
            return is_allowed

    with ThreadPoolExecutor(1) as pool:
        with torch.cuda.graph(torch.cuda.CUDAGraph()):
            value.add_(1)
            assert not pool.submit(synchronize, 0.05, threading.Event()).result()
            waiting = pool.submit(synchronize, TIMEOUT_S, entered := threading.Event())
            assert not entered.wait(BLOCKED_S)
        assert entered.wait(TIMEOUT_S)
        with torch.cuda.graph(torch.cuda.CUDAGraph()):
            value.add_(1)
            assert waiting.result()


def prove_reads_no_tensors_in_a_captured_update() -> None:
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    CallRecorder(str(Path(os.environ["TEST_STORE"]).parent))
    weight = torch.zeros(1, device="cuda", requires_grad=True)
    weight.grad = torch.ones_like(weight)
    optimizer = torch.optim.SGD([weight], lr=1)
    optimizer.step()
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
        optimizer.step()
    graph.replay()
    assert weight.item() == -2


@pytest.mark.parametrize(
    "case",
    [
        threads_read_the_gpu_during_a_capture,
        device_waits_and_captures_take_turns,
        prove_reads_no_tensors_in_a_captured_update,
    ],
)
def test_capture_stays_valid(stub: Lane, case: Callable[[], None]) -> None:
    stub.spawn(case)


# ---- model-aware mode ---------------------------------------------------------------------------


def train_model_aware() -> None:
    """Capture a part of the step once: "forward", "backward" or "update", before the loop or in step 5."""
    part, place, *options = sys.argv[3:]
    run = keepstep.init(backend="cpu:gloo,cuda:nccl")
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 4).cuda()
    model.register_buffer("total", torch.zeros(4, device="cuda"))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    batch, target = torch.zeros(2, 4, device="cuda")
    activation = torch.nn.Tanh()
    run.protect(model=model, optimizer=optimizer)
    graphs = {}

    def backward() -> None:
        optimizer.zero_grad(set_to_none=part != "update")
        model.total += 0.01 * batch  # a replay leaves its version counter alone
        (model(batch) + model.total - target).square().sum().backward()

    parts = {
        "forward": lambda: target.copy_(activation(batch)),
        "backward": backward,
        "update": optimizer.step,
    }

    def capture() -> None:
        with torch.cuda.graph(graphs.setdefault(part, torch.cuda.CUDAGraph())):
            if "fail" in options and os.environ["KEEPSTEP_WORKER"] in ("0", "1"):
                if run.rank == 1:
                    os.kill(os.getpid(), 9)
                wait_until(lambda: run._session.groups.aborted, 30, "the failure")
                time.sleep(1)  # longer than an abort of NCCL takes
            parts[part]()

    if place == "setup":
        backward()
        capture()
    for step in run.steps(range(10), epochs=1):
        with step:
            batch.fill_(0.1 * step.number + run.rank)
            run.report(loss=model.weight.sum().item())
            for name, eager in parts.items():
                if name == part and step.number >= 5 and not graphs:
                    capture()
                graphs[name].replay() if name in graphs else eager()
                for parameter in model.parameters() if name == "backward" else ():
                    dist.all_reduce(parameter.grad, dist.ReduceOp.AVG)


def model_aware(*arguments: str) -> tuple[str, ...]:
    return (*command_line(train_model_aware), *arguments)


def assert_retried(stub: Lane, program: tuple[str, ...], **options: object) -> None:
    """Unlike `assert_recovers`, this accepts that a graph which the loop creates is unregistered state."""
    job = stub.run(program, spares=1, **options)
    assert_identical(stub.baseline(program, ranks=2), job)
    [incident] = job.ledger("incident_closed")
    assert (incident["generations"], incident["steps_lost"]) == ([1], 0), job.output


def test_failure_does_not_interrupt_a_capture(stub: Lane) -> None:
    assert_retried(stub, model_aware("forward", "loop"), extra=["fail"])


@pytest.mark.parametrize("place", ["setup", "loop"])
def test_retry_keeps_the_gradients_that_a_graph_writes(stub: Lane, place: str) -> None:
    assert_retried(stub, model_aware("backward", place), faults=["rank=1,step=6,at=gate"])


def test_step_that_has_captured_backward_is_not_retried(stub: Lane) -> None:
    job = stub.run(model_aware("backward", "loop", "fail"), spares=1)
    assert "has captured backward() in a CUDA graph" in job.output, job.output


@pytest.mark.parametrize(("place", "status"), [("setup", 0), ("loop", 2)])
def test_captured_update_is_reported(stub: Lane, place: str, status: int) -> None:
    job = stub.run(model_aware("update", place))
    assert job.status == status and "optimizer.step() is captured in a CUDA graph" in job.output, job.output
