"""DDP on a network that misbehaves. Usage: stalled_network.py transparent|model-aware cpu|cuda [WIDTH [STEPS]]

TEST_STALLS lists what happens, as in "slow:5 backward:8". Each fault happens once, at that step.
"""

import importlib
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist

from tests.cuda.stub import control
from tests.support import gloo_sockets
from tests.support.waiting import wait_until

MODE, DEVICE = sys.argv[1:3]
WIDTH = int(sys.argv[3]) if sys.argv[3:] else 8
STEPS = int(sys.argv[4]) if sys.argv[4:] else 14
DELAY_S = 12  # longer than it takes to retry with --timeouts collective=1
ELEMENTS = 1 << 20 if DEVICE == "cpu" else 4


def is_due(fault, step):
    if f"{fault}:{step}" not in os.environ.get("TEST_STALLS", "").split():
        return False
    marker = Path(os.environ["KEEPSTEP_RUN_DIR"], f"{fault}-{step}-{dist.get_rank()}")
    is_first = not marker.exists()
    marker.touch()
    return is_first


def block_connections():
    if dist.get_rank() == 0 and DEVICE == "cpu":
        gloo_sockets.drop_incoming()
    elif dist.get_rank() == 0:  # an operation that no peer matches, and that Keepstep does not see
        gloo_sockets.own_fabric().groups[0]._group.broadcast(torch.zeros(1, device=DEVICE), 1)


def occupy_gpu(tensor):
    host = torch.empty(tensor.shape, pin_memory=True)
    control.configure(copy_ms=1000 * DELAY_S)
    host.copy_(tensor, non_blocking=True)
    control.configure()


def exchange(step):
    own, gathered = (
        torch.rand(ELEMENTS, device=DEVICE),
        torch.empty(dist.get_world_size() * ELEMENTS, device=DEVICE),
    )
    if is_due("direct", step):
        dist.all_reduce(torch.zeros(1 << 19, device=DEVICE))
    if (is_slow := is_due("slow", step)) and DEVICE == "cpu":
        gloo_sockets.limit_outgoing(own.nbytes // DELAY_S)
    elif is_slow:
        torch.cuda.synchronize()
        control.configure(collective_ms=1000 * DELAY_S)
    if is_due("busy-before", step) and dist.get_rank() == 0:
        occupy_gpu(own)
    work = dist.all_gather_into_tensor(gathered, own, async_op=True)
    if is_due("busy-after", step):
        occupy_gpu(own)
    work.wait()
    mean = gathered.mean().item()
    if is_slow and DEVICE == "cpu":
        gloo_sockets.limit_outgoing(gloo_sockets.UNLIMITED)
    elif is_slow:
        control.configure()
    return mean


def train_step(step):
    if is_due("overwritten", step):  # the second pass overwrites the bucket of the first
        for _ in range(2):
            model(torch.rand(WIDTH, device=DEVICE)).sum().backward()
    loss = (model(torch.randn(2, WIDTH, device=DEVICE)) - exchange(step)).square().mean()
    if is_due("backward", step):
        block_connections()
    loss.backward()
    if is_due("barrier", step):
        if dist.get_rank() == 0:
            block_connections()
            Path(os.environ["TEST_BLOCKED"]).touch()
        wait_until(Path(os.environ["TEST_BLOCKED"]).exists, 60)
    optimizer.step()
    optimizer.zero_grad()


if MODE == "model-aware":
    run = importlib.import_module("keepstep").init("auto")
else:
    if DEVICE == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
torch.manual_seed(dist.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(WIDTH, WIDTH).to(DEVICE))
optimizer = torch.optim.AdamW(model.parameters())
if MODE == "model-aware":
    run.protect(model=model, optimizer=optimizer)
    for step in run.steps(until=STEPS):
        with step:
            run.report(loss=model.module.weight.sum().item())
            train_step(step.number)
else:
    for number in range(STEPS):
        train_step(number)
