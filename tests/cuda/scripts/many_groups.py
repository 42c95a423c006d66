"""Uses 22 NCCL groups of three ranks, and checks its number of sockets. Usage: transparent|model-aware"""

import contextlib
import os
import sys

import torch
import torch.distributed as dist

from tests.transparent.scripts.marks import mark

MAX_SOCKETS = 22  # even one for each group would exceed this


def check_sockets():
    targets = set()
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            targets.add(os.readlink(f"/proc/self/fd/{name}"))
    count = sum(target.startswith("socket:") for target in targets)
    assert count <= MAX_SOCKETS, f"{count} sockets"


torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
if sys.argv[1] == "model-aware":
    import keepstep

    run = keepstep.init(backend="auto")
else:
    dist.init_process_group("nccl")
groups = [dist.new_group() for _ in range(20)]
groups += [dist.new_group(backend="cpu:gloo,cuda:nccl") for _ in range(2)]
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1, device="cuda"))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)


def train(step):
    rank = dist.get_rank()
    inputs = torch.full((2,), float(step + rank), device="cuda")
    for group in groups:
        dist.all_reduce(inputs, dist.ReduceOp.MAX, group)
    dist.barrier(groups[0])
    on_cpu = torch.full((2,), float(step + rank))
    mark("before the CPU tensors")
    total = on_cpu.clone()
    # Rank 2 joins this collective only after the message that rank 0 sends next.
    if rank == 2:
        dist.recv(on_cpu, 0, groups[-1])
    work = dist.all_reduce(total, group=groups[-2], async_op=True) if step >= 3 else None
    if rank == 0:
        dist.send(on_cpu, 2, groups[-1])
    if work is not None:
        work.wait()
    mark("after the CPU tensors")
    model(inputs + (on_cpu + total).cuda()).sum().backward()
    if "KEEPSTEP_RUN_DIR" in os.environ:  # PyTorch's own groups each have store connections
        check_sockets()
    optimizer.step()
    optimizer.zero_grad()


if sys.argv[1] == "model-aware":
    run.protect(model=model, optimizer=optimizer)
    for step in run.steps(until=8):
        with step:
            run.report(weight=model.module.weight.sum().item())
            train(step.number)
else:
    for step in range(12):
        train(step)
dist.destroy_process_group()
