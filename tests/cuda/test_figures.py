"""The overhead and the loss are measured without a wait for the GPU."""

import os
import time
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import keepstep
from keepstep.transparent import backward_loss
from keepstep.worker.process import overhead
from tests.cuda.stub import control
from tests.support.step_reports import read_reports

STEPS, DELAY_S = 7, 1.0


def measure_behind_a_slow_kernel():
    counted = []
    segment = SimpleNamespace(count_overhead=lambda _, by_cause_ns: counted.append(by_cause_ns))
    recorder = backward_loss.recorder
    recorder.is_recording = True
    loss = torch.ones(3, device="cuda", requires_grad=True).sum()
    for _ in range(overhead.RECOVERY_STEPS):
        overhead.end_step(segment, 1, 0)

    with mock.patch("torch.cuda.is_current_stream_capturing", return_value=True), control.count() as captured:
        recorder.add(loss)
        with overhead.DRILL:
            time.sleep(0.01)
    assert not captured.kernels, captured

    with control.count() as counters:
        recorder.add(loss)
        recorder.add(loss)
        loss.detach().zero_()
        control.launch_slow_kernel(3 * DELAY_S)  # only now, because the stub runs operators on the host
        recorder.end_step(waits_for_gpu=True)
        with overhead.MIRROR:
            control.launch_slow_kernel(DELAY_S / 4)
        overhead.end_step(segment, 1, 0)
        assert recorder.read() is None and not counted
    assert not counters.synchronizations and not counters.host_waits, counters

    torch.cuda.synchronize()
    overhead.end_step(segment, 1, 0)
    _, mirror_ns, drill_ns, _ = counted[0]
    assert DELAY_S / 5 < mirror_ns / 1e9 < 2 * DELAY_S and not drill_ns, counted
    assert recorder.read() == 6.0

    control.inject_cuda_error()
    with overhead.SNAPSHOT:
        recorder.add(loss)
    overhead.end_step(segment, 1, 0)


def test_measurements_never_wait_raise_or_join_a_graph(stub):
    stub.spawn(measure_behind_a_slow_kernel)


class SlowSgd(torch.optim.SGD):
    """Its update is still running when the mirror reads the weights."""

    def step(self):
        super().step()
        if any(getattr(weight, "is_live", False) for weight in self.param_groups[0]["params"]):
            control.launch_slow_kernel(DELAY_S)


def build():
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4).cuda())
    model.module.weight.is_live = True
    return model, SlowSgd(model.parameters(), lr=0.1)


def take_step(model, optimizer, number):
    optimizer.zero_grad()
    (0 * model(torch.ones(4, device="cuda")).sum() + number).backward()
    torch.cuda.synchronize()
    time.sleep(DELAY_S * dist.get_rank())  # rank 0 waits in the commit barrier
    optimizer.step()


def transparent():
    dist.init_process_group("nccl")
    model, optimizer = build()
    for number in range(STEPS):
        take_step(model, optimizer, number)


def model_aware():
    run = keepstep.init("nccl")
    model, optimizer = build()
    run.protect(model=model, optimizer=optimizer)
    for step in run.steps(until=STEPS):
        with step:
            take_step(model, optimizer, step.number)


@pytest.mark.parametrize("script", [transparent, model_aware])
def test_slow_rank_and_slow_update_are_no_overhead(stub, script):
    job = stub.run(script, options=["--redundancy", "mirror", "--drill-interval", "0"])
    assert job.status == 0, job.output
    measured = job.ledger("end")[0]["overhead"]
    assert measured["by_cause"]["snapshot"] and measured["by_cause"]["mirror"], job.output
    assert (1 - measured["share"]) * measured["step_s"] > 1.8 * DELAY_S, measured
    if script is transparent:
        assert [line.charted_loss for line in read_reports(job.run_dir).lines[0]] == list(range(STEPS))
