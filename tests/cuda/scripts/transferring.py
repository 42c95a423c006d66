"""DDP in either mode, in which ranks 0 and 1 also exchange data that training does not use. It needs the stub.

TEST_EVENT says what happens during that exchange, in the first attempt at step TEST_STEP:

- `endless`: nothing. The two ranks go on launching, and always have a transfer running.
- `peer_dies`: the same, but rank 2 is killed.
- `queued`: the ranks launch TEST_QUEUED collectives at once, and go on with the step.
- `exception`: the same, but rank 1 raises an exception.
- `thread`: the same as `queued`, and a thread of rank 1 creates the file `ran-on` once launches are paused.
- `behind`: the collectives are queued behind one of all ranks, before which rank 2 is killed.
- `at_exit`: the same as `queued`, but after the last step.
"""

import contextlib
import os
import signal
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

from keepstep.worker.groups import nccl
from keepstep.worker.groups.cuda_group import NcclGroup
from keepstep.worker.process.standstill import sampler
from tests.cuda.stub import control

EVENT = os.environ.get("TEST_EVENT")
STEP = int(os.environ.get("TEST_STEP", "5"))
STEPS = 8
TRANSFER_S = 0.25
ENDLESS = 200
DIRECT_ELEMENTS = 1 << 19


def launch():
    return dist.all_reduce(unused, group=pair, async_op=True)


def wait_for_transfer():
    with contextlib.suppress(AssertionError):  # on a busy machine, the transfer may be over already
        control.wait_for_transfer(limit_s=3.0)


def queue():
    control.prolong_transfers(TRANSFER_S)
    works = [launch() for _ in range(int(os.environ.get("TEST_QUEUED", "6")))]
    wait_for_transfer()
    return works


def exchange():
    moving = Path(os.environ["KEEPSTEP_RUN_DIR"], "moving")
    torch.cuda.synchronize()  # rank 2 must not die in an earlier transfer, which would fault its peers
    if rank == 2:
        while EVENT == "peer_dies":
            time.sleep(0.01)
            if moving.exists():
                os.kill(os.getpid(), signal.SIGKILL)
        return
    control.prolong_transfers(TRANSFER_S)
    running = launch()
    wait_for_transfer()
    moving.touch()
    for _ in range(ENDLESS):
        previous, running = running, launch()
        previous.wait()
        torch.cuda.current_stream().synchronize()
    running.wait()


def run_on():
    while not sampler.is_paused:
        time.sleep(0.01)
    Path(os.environ["KEEPSTEP_RUN_DIR"], "ran-on").touch()


def abort_pair_late(group, abort=NcclGroup.abort):
    time.sleep(0.1 if group.gloo.size() == 2 else 0.0)
    abort(group)


def queue_behind_lost_rank():
    # The aborts of a rank's groups do not begin at the same instant. Both times are stretched for a busy machine.
    NcclGroup.abort = abort_pair_late
    nccl.ABORT_DELAY_S = 1.0
    launched = Path(os.environ["KEEPSTEP_RUN_DIR"], "launched")
    if rank == 2:
        while not all(launched.with_suffix(f".{peer}").exists() for peer in (0, 1)):
            time.sleep(0.01)
        os.kill(os.getpid(), signal.SIGKILL)
    control.prolong_transfers(TRANSFER_S)
    dist.all_reduce(small, async_op=True).wait()
    works = [launch()]
    launched.with_suffix(f".{rank}").touch()
    return works


def train(step):
    global is_first_attempt
    control.prolong_transfers(0)
    works = [launch()] if rank < 2 and step < 2 else []  # connects
    if step < 2:
        dist.all_reduce(small)
    is_original = os.environ.get("KEEPSTEP_WORKER", str(rank)) == str(rank)
    if step == STEP and is_original and is_first_attempt:
        is_first_attempt = False
        if EVENT in ("queued", "exception", "thread") and rank < 2:
            works = queue()
        elif EVENT in ("endless", "peer_dies"):
            exchange()
        elif EVENT == "behind":
            works = queue_behind_lost_rank()
        if EVENT == "exception" and rank == 1:
            raise RuntimeError("a passing error")
        if EVENT == "thread" and rank == 1:
            threading.Thread(target=run_on, daemon=True).start()
    loss = model(torch.randn(4, 8, device="cuda")).square().mean()
    loss.backward()
    for work in works:
        work.wait()
    if run is not None:
        run.report(loss=loss.item())
    optimizer.step()
    optimizer.zero_grad()


run = None
if sys.argv[1] == "model-aware":
    run = __import__("keepstep").init("auto")
else:
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
rank = dist.get_rank()
pair = dist.new_group([0, 1])
unused = torch.zeros(DIRECT_ELEMENTS, device="cuda")
small = torch.zeros(1, device="cuda")
is_first_attempt = True
torch.manual_seed(0)
model = nn.parallel.DistributedDataParallel(nn.Linear(8, 8).cuda())
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
torch.manual_seed(rank)
if run is not None:
    run.protect(model=model, optimizer=optimizer)
for step in range(STEPS) if run is None else run.steps(until=STEPS):
    with contextlib.nullcontext() if run is None else step:
        train(step if run is None else step.number)
if EVENT == "at_exit" and rank < 2:
    unfinished = queue()
