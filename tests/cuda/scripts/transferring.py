"""DDP in either mode, in which ranks 0 and 1 also exchange data that training does not use. It needs the stub.

TEST_EVENT says what happens during that exchange, in the first attempt at step TEST_STEP:

- `endless`: nothing. The two ranks go on launching, and always have a transfer running.
- `peer_dies`: the same, but rank 2 is killed.
- `exception`: the same, but rank 1 raises an exception.
- `queued`: the ranks launch TEST_QUEUED collectives at once, and go on with the step.
- `at_exit`: the same, but after the last step.
"""

import contextlib
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

from tests.cuda.stub import control

EVENT = os.environ.get("TEST_EVENT")
STEP = int(os.environ.get("TEST_STEP", "5"))
STEPS = 8
TRANSFER_S = 0.25
ENDLESS = 200
DIRECT_ELEMENTS = 1 << 19


def launch():
    return dist.all_reduce(unused, group=pair, async_op=True)


def queue():
    control.prolong_transfers(TRANSFER_S)
    works = [launch() for _ in range(int(os.environ.get("TEST_QUEUED", "6")))]
    control.wait_for_transfer()
    return works


def exchange():
    moving = Path(os.environ["KEEPSTEP_RUN_DIR"], "moving")
    if rank == 2:
        while EVENT == "peer_dies":
            time.sleep(0.01)
            if moving.exists():
                os.kill(os.getpid(), signal.SIGKILL)
        return
    control.prolong_transfers(TRANSFER_S)
    running = launch()
    control.wait_for_transfer()
    moving.touch()
    for _ in range(ENDLESS):
        previous, running = running, launch()
        if EVENT == "exception" and rank == 1:
            raise RuntimeError("a passing error")
        previous.wait()
        torch.cuda.current_stream().synchronize()
    running.wait()


def train(step):
    global is_first_attempt
    control.prolong_transfers(0)
    works = [launch()] if rank < 2 and step < 2 else []  # connects
    is_original = os.environ.get("KEEPSTEP_WORKER", str(rank)) == str(rank)
    if step == STEP and is_original and is_first_attempt:
        is_first_attempt = False
        if EVENT == "queued" and rank < 2:
            works = queue()
        elif EVENT in ("endless", "peer_dies", "exception"):
            exchange()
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
