"""Losses leave a GPU without a wait, and a recovery notices a step that does not repeat."""

import ctypes
import math
import os
import sys
import tempfile

import pytest
import torch
import torch.distributed as dist

from keepstep.exit_codes import EXIT_RECOVERY_FAILED
from keepstep.transparent import backward_loss, step_values
from keepstep.wire.memory.shared_memory import WorkerSegment
from tests.cuda.lane import command_line
from tests.cuda.stub import control
from tests.unit.transparent.test_step_values import attempt, left_in, session_with


def record_behind_a_slow_kernel():
    with tempfile.TemporaryDirectory() as folder:
        segment = WorkerSegment.create(f"{folder}/segment", 0)
    session = session_with(segment)
    recorder = step_values.recorder
    loss = torch.full((), 3.0, device="cuda")
    recorder.begin_segment(session)
    attempt(session, loss, loss, gradient=torch.ones(2, 2, device="cuda").bfloat16(), recorder=recorder)
    assert sum(left_in(segment).gradients) == 4

    recorder.begin_segment(session)
    recorder.add_loss(loss)
    torch.cuda.synchronize()
    control.launch_slow_kernel(2.0)
    with control.count() as counters:
        recorder.add_loss(loss)
        recorder.seal()
    assert counters == control.Counters(host_copies=1, host_copy_bytes=4), counters
    torch.cuda.synchronize()  # as an abort would, this lets the second loss arrive
    recorder.publish()
    early, late = left_in(segment).losses
    assert early.value == 3 and math.isnan(late.value)

    recorder.begin_segment(session)
    with torch.cuda.graph(torch.cuda.CUDAGraph()):
        doubled = 2 * loss
        with control.count() as counters:
            backward_loss.recorder.add(doubled)
    assert counters == control.Counters(), counters
    attempt(session, loss, recorder=recorder)
    assert left_in(segment).batches and not left_in(segment).losses
    session.log.assert_not_called()


def test_only_losses_that_precede_a_failure_are_left(stub):
    stub.spawn(record_behind_a_slow_kernel)


def sharded():
    from torch.distributed.fsdp import fully_shard

    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    torch.manual_seed(0)
    model = fully_shard(torch.nn.Linear(8, 8).cuda())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    libc = ctypes.CDLL(None)
    libc.srand48(0)
    for batch in torch.utils.data.DataLoader(torch.randn(36, 8), batch_size=4, shuffle=True):
        for part in batch.cuda().chunk(2):
            weight = 1 + libc.lrand48() % 10 if sys.argv[-1] == "different" else 1
            (weight * model(part).square().mean()).backward()
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.extended
@pytest.mark.timeout(400)
@pytest.mark.parametrize("result", ["equal", "different"])
def test_state_in_a_c_library_fails_a_recovery(lane, result):
    job = lane.run([*command_line(sharded), result], faults=["rank=1,step=6,at=backward"])
    is_equal = result == "equal"
    assert job.status == (0 if is_equal else EXIT_RECOVERY_FAILED), job.output
    [incident] = job.ledger("incident_closed")
    comparison = incident["comparison"]
    # A job that ends has compared only the rank that it has tried.
    assert (comparison["result"], comparison["batch_ranks"]) == (result, 1 + is_equal), job.output
    assert comparison["loss_ranks"], job.output  # the lost rank's may not have left its GPU
    assert "inexact_reason" not in incident and not incident["bit_exact"]
    assert job.output.count("the repeated step was compared on 2 ranks") == is_equal
