"""Transparent mode leaves a healthy job its GPU's memory, its streams and its host."""

from __future__ import annotations

import dataclasses
import os
import time
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch
import torch.distributed as dist

from keepstep.worker.process.torch_internals import RELEASE
from keepstep.worker.session.watchers import stall_watch
from keepstep.worker.tensors.checksums import checksums
from tests.cuda import hardware
from tests.cuda.lane import Lane
from tests.cuda.libraries import needs_library
from tests.cuda.stub import control
from tests.transparent.harness import JobDescription, Kill, assert_equivalent, run_baseline, run_protected

pytestmark = [pytest.mark.timeout(400), pytest.mark.usefixtures("baselines")]

FULL_GPU = Path(__file__).parent / "scripts" / "full_gpu.py"
MIRROR = ("--redundancy", "mirror")


@pytest.mark.parametrize(
    ("layout", "options", "place"),
    [
        pytest.param(
            "trainer", (), "backward", marks=needs_library("Transformers", find_spec("transformers"))
        ),
        ("bucket-views", (), "clipped"),
        ("fsdp", MIRROR, "backward"),
        ("experts", MIRROR, "backward"),
    ],
)
def test_job_with_5_percent_of_its_memory_free_trains_and_recovers(tmp_path, layout, options, place):
    preload = ("transformers.trainer",) if layout == "trainer" else ()
    job = JobDescription(
        FULL_GPU, [layout], options=(*options, "--require-protection"), preload=preload, volatile=["needed-*"]
    )
    baseline = run_baseline(tmp_path / "baseline", job)
    needed_bytes = max(int(path.read_text()) for path in baseline.outputs.glob("needed-*"))
    job = dataclasses.replace(job, environment={"LIMIT_BYTES": str(int(1.05 * needed_bytes))})
    assert_equivalent(baseline, run_protected(tmp_path / "protected", job, [Kill(4, at=place)]))


def start_ddp(width: int = 4) -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    if not hardware.shares_gpu():  # otherwise each worker sees only one already
        os.environ["CUDA_VISIBLE_DEVICES"] = os.environ["LOCAL_RANK"]
    dist.init_process_group("nccl")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, width).cuda())
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def exchange_on_two_streams() -> None:
    model, optimizer = start_ddp()
    rank, groups = dist.get_rank(), [dist.new_group(), dist.new_group()]
    own, theirs = torch.ones(4, device="cuda"), torch.zeros(4, device="cuda")
    for sender in (0, 1):  # connects both directions
        (dist.send if rank == sender else dist.recv)(own, 1 - rank, groups[sender])
    receiving = torch.cuda.Stream()
    for _ in range(5):
        with torch.cuda.stream(receiving):
            dist.recv(theirs, 1 - rank, groups[1 - rank])
        dist.send(own, 1 - rank, groups[rank])
        torch.cuda.synchronize()
        model(theirs).sum().backward()
        optimizer.step()
    assert theirs.sum() == 4


def test_receive_blocks_only_its_stream_on_ranks_that_see_one_gpu(lane: Lane) -> None:
    job = lane.run(exchange_on_two_streams)
    assert job.status == 0 and not job.ledger("incident") and "protection off" not in job.output, job.output


def select_the_gpu_late() -> None:
    dist.init_process_group("nccl")
    time.sleep(3 * stall_watch.INTERVAL_S)
    torch.cuda.set_device(gpu := 4 + dist.get_rank())
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4).cuda())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(4):
        model(torch.ones(4, device="cuda")).sum().backward()
        optimizer.step()
    time.sleep(3 * stall_watch.INTERVAL_S)
    assert control.gpus_with_context() == [gpu], control.gpus_with_context()


def test_only_the_gpu_that_the_script_selects_gets_a_context(stub: Lane) -> None:
    job = stub.run(select_the_gpu_late)
    assert job.status == 0, job.output


def exit_during_a_collective() -> None:
    start_ddp()
    control.configure(collective_ms=6000)
    dist.all_reduce(torch.ones(1, device="cuda"))


def test_script_without_a_step_may_end_while_its_gpu_communicates(stub: Lane) -> None:
    job = stub.run(exit_during_a_collective)
    assert job.status == 0, job.output


def keep_logits() -> None:
    model, optimizer = start_ddp(width=20_000)
    torch.manual_seed(dist.get_rank())
    control.variable("device_bytes").value += torch.cuda.mem_get_info()[0] - (400 << 20)
    copied_bytes = []
    for _ in range(32):
        with control.count() as counters:
            outputs = {"logits": model(torch.randn(1024, 4, device="cuda"))}
            outputs["logits"][:, 0].sum().backward()
            optimizer.step()
            assert outputs["logits"].is_cuda
        copied_bytes.append(counters.host_copy_bytes)
    assert not any(copied_bytes[-5:]), copied_bytes


def test_unprotected_job_stops_copying(stub: Lane) -> None:
    job = stub.run(keep_logits)
    assert job.status == 0 and "protection off" in job.output, job.output


def use_symmetric_memory() -> None:
    from torch.distributed import _symmetric_memory

    model, optimizer = start_ddp()
    if RELEASE >= (2, 14):  # earlier releases take no store from a group's subclass
        assert dist.ProcessGroup.get_group_store(dist.group.WORLD) is not None
    for step in range(6):
        if step == 3:
            with pytest.raises(RuntimeError):  # the stub has none
                _symmetric_memory.empty(1, device="cpu")
        model(torch.ones(4, device="cuda")).sum().backward()
        optimizer.step()


def test_symmetric_memory_is_reported_and_training_continues(lane: Lane) -> None:
    job = lane.run(use_symmetric_memory)
    assert job.status == 0 and "communicates through symmetric memory" in job.output, job.output


def autotune() -> None:
    import triton

    model, optimizer = start_ddp()
    for step in range(6):
        if step == 3:
            tuner = object.__new__(triton.runtime.Autotuner)
            with pytest.raises(AttributeError):  # no kernel can run on the stub
                tuner._bench(config=None)
            del tuner
        model(torch.ones(4, device="cuda")).sum().backward()
        optimizer.step()


def test_autotuned_kernels_leave_recoveries_unverified(stub: Lane) -> None:
    job = stub.run(autotune)
    assert job.status == 0 and "triton.autotune chooses kernels by timing" in job.output, job.output


def checksum_many() -> None:
    sizes = [*range(0, 9000, 47), 3 << 20]
    on_host = {
        str(size): torch.randn(size).to((torch.float32, torch.bfloat16, torch.bool)[size % 3])
        for size in sizes
    }
    on_device = {name: tensor.cuda() for name, tensor in on_host.items()}
    with control.count() as counters:
        assert checksums(on_device) == checksums(on_host)
    assert counters.kernels < 30, counters


def test_small_tensors_are_checksummed_together(stub: Lane) -> None:
    stub.spawn(checksum_many)
