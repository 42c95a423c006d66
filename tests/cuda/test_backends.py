"""Recovery on each of PyTorch's NCCL backends, and what Keepstep assumes of the rewritten one."""

from __future__ import annotations

import os
import threading
import time

import pytest
import torch
import torch.distributed as dist
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

import keepstep
from keepstep.model_aware import torch_compat
from keepstep.worker.groups import nccl_check
from keepstep.worker.groups.backend_names import NCCL_NAMES, NcclRequest
from keepstep.worker.groups.cuda_group import NcclGroup
from keepstep.worker.groups.nccl import ENVIRONMENT, NcclFabric
from tests.cuda.stub import control
from tests.support.waiting import wait_until
from tests.torch_versions.jobs import MODES, assert_recovers

pytestmark = [pytest.mark.timeout(600), pytest.mark.usefixtures("baselines")]

SETUP_S = 5


@pytest.mark.parametrize("layout", ["ddp", "fsdp"])
@pytest.mark.parametrize("mode", MODES)
def test_recovery_gives_the_weights_of_torchrun(tmp_path, mode, layout):
    assert_recovers(tmp_path, mode, layout, "nccl")


def ends_with_a_collective():
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    if os.environ["TEST_MODE"] == "transparent":
        dist.init_process_group("nccl")
    else:
        keepstep.init("nccl")
    control.configure(collective_ms=50)
    dist.all_reduce(total := torch.ones(1 << 20, device="cuda"))
    assert total[0].item() == 2


@pytest.mark.parametrize("mode", MODES)
def test_backend_logs_nothing_when_a_healthy_job_ends(stub, mode):
    job = stub.run(ends_with_a_collective, env={"TEST_MODE": mode})
    assert job.status == 0 and "ProcessGroupNCCL" not in job.output, job.output


@pytest.mark.parametrize("backend", sorted(NCCL_NAMES - {"nccl"}) or ["nccl"])
@pytest.mark.parametrize("mode", MODES)
def test_sends_between_two_of_three_ranks_survive_recoveries(tmp_path, mode, backend):
    """With one rank for each root, a communicator is created as in a job of over 128 ranks."""
    assert_recovers(tmp_path, mode, "sends", backend, TORCH_NCCL_RANKS_PER_ROOT="1")


def steps_a_pipeline_with_a_group_for_each_edge():
    dist.init_process_group("nccl")
    rank = dist.get_rank()
    torch.cuda.set_device(device := torch.device("cuda", int(os.environ["LOCAL_RANK"])))
    layer = torch.nn.Linear(4, 4, device="cuda")
    with dist.config.patch(pipeline_per_edge_p2p=True):
        stage = PipelineStage(layer, rank, 2, device)
    batch = torch.ones(2, 4, device="cuda")
    ScheduleGPipe(stage, 2, loss_fn=torch.nn.MSELoss()).step(*[batch][rank:], target=batch)
    assert layer.weight.grad.any()


@pytest.mark.skipif(torch.__version__ < "2.16", reason="needs pipeline_per_edge_p2p")
def test_pipeline_may_split_its_group(lane):
    job = lane.run(steps_a_pipeline_with_a_group_for_each_edge)
    assert job.status == 0 and "runs unprotected" not in job.output, job.output


def trains_although_the_backend_has_changed():
    NcclGroup._backend_options = lambda group: object()
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1).cuda())
    model(torch.ones(1, device="cuda")).backward()
    torch.optim.SGD(model.parameters()).step()
    dist.destroy_process_group()


def test_script_trains_unprotected_if_no_backend_can_be_built(lane):
    job = lane.run(trains_although_the_backend_has_changed, options=["--max-restarts", "0"])
    assert job.status == 0 and job.output.count("runs unprotected") == 1, job.output


def model_aware_self_test():
    assert torch_compat.self_test() is None


@pytest.mark.parametrize("part", [nccl_check.main, model_aware_self_test])
def test_self_test_passes(lane, part):
    lane.spawn(part)


def connect():
    """Return Keepstep's fabric, and its group of two ranks."""
    rank = int(os.environ["RANK"])
    torch.cuda.set_device(rank)
    store = dist.FileStore(os.environ["TEST_STORE"])
    fabric = NcclFabric("127.0.0.1", torch.device("cuda", rank))

    def meet(counts, timeout_s):
        for key in counts:
            store.set(f"{key}/{rank}", "1")
        store.wait([f"{key}/{1 - rank}" for key, count in counts.items() if count > 1])

    gloo = fabric.connect(store, rank, 2, 60)
    return fabric, fabric.add_nccl(gloo, NcclRequest(timeout_s=SETUP_S), store, meet)


def all_reduce(group):
    return group.allreduce([torch.ones(1, device="cuda")], dist.AllreduceOptions())


def lose_the_peer():
    fabric, group = connect()
    all_reduce(group).wait()
    if os.environ["RANK"] == "1":
        os._exit(0)
    return fabric, group


def abort(fabric):
    fabric.abort()
    assert fabric.abort_communicators(30, 30) and fabric.drain(30)


def fail_a_running_operation():
    """Return the fabric and an operation that PyTorch has marked as failed. The abort follows a second later."""
    fabric, group = lose_the_peer()
    work = all_reduce(group)
    control.inject_nccl_error()
    wait_until(work.native.is_completed, 30, "the watchdog")
    fabric.monitor = threading.Timer(1, abort, [fabric])
    fabric.monitor.start()
    return fabric, work


def failed_wait_returns_only_after_the_abort():
    fabric, work = fail_a_running_operation()
    with pytest.raises(RuntimeError):
        work.block_stream()
    assert not fabric.monitor.is_alive()


def failed_future_is_returned_only_after_the_abort():
    fabric, work = fail_a_running_operation()
    work.native_future()
    assert fabric.failure and not fabric.monitor.is_alive()


def watchdog_releases_no_kernel():
    fabric, group = lose_the_peer()
    all_reduce(group).block_stream()
    control.inject_nccl_error()
    wait_until(lambda: fabric.collect_errors() or fabric.failure, 30, "the watchdog")
    time.sleep(1.5)
    assert not torch.cuda.current_stream().query()
    abort(fabric)


def abort_frees_no_communicator_under_a_launch():
    fabric, group = lose_the_peer()
    control.variable("launch_blocks").value = 1
    launching = threading.Thread(target=all_reduce, args=[group])
    operations = control.totals()["nccl_operations"]
    launching.start()
    wait_until(lambda: control.totals()["nccl_operations"] > operations, 30, "the launch")
    fabric.abort()
    assert not fabric.abort_communicators(3600, 3600) and fabric.is_launching()
    control.variable("launch_blocks").value = 0
    launching.join()
    abort(fabric)  # the stub ends a process that uses a freed communicator


def test_abort_frees_no_communicator_under_a_launch(stub):
    stub.spawn(abort_frees_no_communicator_under_a_launch, ranks=2, **ENVIRONMENT)


def setup_times_out_without_holding_the_gil():
    fabric, group = connect()
    if os.environ["RANK"] == "1":
        group._create_backend = lambda *_: os._exit(0)
    seen = threading.Event()

    def watch():
        wait_until(lambda: group.connecting, 30, "the setup")
        time.sleep(0.5)
        if group.connecting:
            seen.set()

    threading.Thread(target=watch).start()
    with pytest.raises(RuntimeError, match=r"setup of a process group failed.*timed out"):
        all_reduce(group)
    assert seen.is_set()
    abort(fabric)


def operation_may_outlast_the_setup_timeout():
    fabric, group = connect()
    control.configure(collective_ms=(SETUP_S + 2) * 1000)
    all_reduce(group).wait()
    abort(fabric)


@pytest.mark.skipif(not NcclRequest().selects_nccl2, reason="needs the rewritten backend")
@pytest.mark.parametrize(
    "case",
    [
        failed_wait_returns_only_after_the_abort,
        failed_future_is_returned_only_after_the_abort,
        watchdog_releases_no_kernel,
        setup_times_out_without_holding_the_gil,
        operation_may_outlast_the_setup_timeout,
    ],
)
def test_rewritten_backend(stub, case):
    stub.spawn(case, ranks=2, **ENVIRONMENT)
