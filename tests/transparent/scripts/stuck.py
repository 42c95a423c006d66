"""Ranks that wait for each other from step 5 on, in the way that the argument names."""

import hashlib
import os
import signal
import sys
import time
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.distributed_c10d import _set_pg_timeout
from torch.nn.parallel import DistributedDataParallel

CASE = sys.argv[1]
TIMEOUT = timedelta(seconds=2)

dist.init_process_group("gloo")
rank = dist.get_rank()
peer = 1 - rank
torch.manual_seed(0)
model = DistributedDataParallel(nn.Linear(8, 8))
optimizer = torch.optim.Adam(model.parameters())
side_group = dist.new_group() if CASE == "caught" else None
if CASE == "unprotected-hang":
    digest = hashlib.sha256()  # no snapshot can hold it


def work_a_little():
    time.sleep(0.001)
    sum(range(10_000))


def spin():
    while True:
        work_a_little()


def before_forward(step):
    if CASE == "unprotected-hang":
        digest.update(b"step")
    if step == 3 and CASE.endswith(("loop", "hang", "death")):
        _set_pg_timeout(TIMEOUT)  # not earlier: the ranks start at different times
    if step != 5:
        return
    if CASE == "exception" and rank == 0:
        raise ValueError("bad sample")
    if CASE == "receives":
        dist.recv(torch.zeros(1), src=peer)
        dist.send(torch.zeros(1), dst=peer)
    if CASE == "roots":
        _set_pg_timeout(timedelta(seconds=25))
        dist.broadcast(torch.zeros(10_000), src=peer)
    if CASE == "new-group" and rank == 0:
        dist.new_group([0, 1], timeout=TIMEOUT)
    if CASE == "caught" and rank == 0:
        while not os.path.exists("caught"):
            work_a_little()
    if CASE == "caught" and rank == 1:
        _set_pg_timeout(TIMEOUT, side_group)
        try:
            dist.all_reduce(torch.zeros(1), group=side_group)
        except RuntimeError:
            open("caught", "w").close()
    if CASE == "loop" and rank == 0:
        spin()
    if CASE.endswith("hang") and rank == 0 and not os.path.exists("hung"):
        open("hung", "w").close()
        time.sleep(3600)
    if CASE == "slow-death" and rank == 0 and not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
    if CASE == "slow-death" and rank == 0:  # the replacement takes longer than the timeout to catch up
        until_s = time.monotonic() + 14
        while time.monotonic() < until_s:
            work_a_little()
    if CASE == "suspension":
        open(f"waiting-{rank}", "w").close()
        while rank == 0 and not os.path.exists("resumed"):
            work_a_little()
        dist.all_reduce(torch.zeros(1), async_op=True).wait(timedelta(seconds=15))
    if CASE == "evaluation":  # both receives stay open, and rank 1 blocks in its own
        received = dist.irecv(torch.zeros(1), src=peer)
        if rank == 0:
            time.sleep(16)
            dist.send(torch.zeros(1), dst=peer)
        else:
            received.wait()
            dist.send(torch.zeros(1), dst=peer)
        if rank == 0:
            received.wait()


def before_update(step):
    if step == 5 and rank == 0 and CASE == "barrier":
        dist.barrier()
    if step == 5 and rank == 0 and CASE == "late-loop":
        spin()


try:
    for step in range(10):
        before_forward(step)
        optimizer.zero_grad()
        model(torch.randn(4, 8)).square().mean().backward()
        before_update(step)
        optimizer.step()
finally:
    dist.barrier()
dist.destroy_process_group()
