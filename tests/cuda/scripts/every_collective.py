"""Runs every collective of torch.distributed in each step, and checks its result. Usage: transparent|model-aware"""

import os
import sys

import torch
import torch.distributed as dist

from tests.transparent.scripts.marks import mark


def check(tensors, expected):
    found = torch.cat([one.flatten() for one in tensors]).tolist()
    assert found == expected or not is_valid(), (found, expected)


def run_collectives(rank, step):
    """The ranks contribute `step` and `step + 1`."""
    low, high, peer = step, step + 1, 1 - rank

    # Earlier releases of PyTorch have only the second names.
    all_gather_single = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor
    reduce_scatter_single = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor

    def own(count=1):
        return torch.full((count,), float(step + rank), device="cuda")

    def empty(count=1):
        return torch.zeros(count, device="cuda")

    total = low + high
    operations = {"SUM": total, "AVG": total / 2, "MAX": high, "MIN": low, "PRODUCT": low * high}
    for name, expected in operations.items():
        dist.all_reduce(x := own(), getattr(dist.ReduceOp, name))
        check([x], [expected])
    for factor in (2.0, torch.full((1,), 2.0, device="cuda")):
        dist.all_reduce(x := own(), dist._make_nccl_premul_sum(factor))
        reduce_scatter_single(y := empty(), own(2), dist._make_nccl_premul_sum(factor))
        check([x, y], [2 * total] * 2)
    dist.broadcast(x := own(), 1)
    dist.reduce(y := own(), 0)
    check([x, y][: 2 - rank], [high, total][: 2 - rank])
    dist.all_gather(xs := [empty(), empty()], own())
    dist.all_gather(ys := [empty(1), empty(2)], own(1 + rank))
    all_gather_single(z := empty(2), own())
    check([*xs, *ys, z], [low, high, low, high, high, low, high])
    dist.gather(own(), xs := [empty(), empty()] if rank else None, dst=1)
    dist.scatter(x := empty(), None if rank else [own(), own() + 5], src=0)
    check([x, *(xs or ())], [low + 5, low, high] if rank else [low])
    dist.reduce_scatter(x := empty(), [own(), own() * 2])
    reduce_scatter_single(y := empty(), own(2))
    check([x, y], [total * (1 + rank), total])
    with dist._coalescing_manager():
        dist.all_reduce(x := own())
        dist.all_reduce(y := own(2))
    check([x, y], [total] * 3)
    dist.all_to_all_single(x := empty(2), own(2))
    check([x], [low, high])
    mark("only small collectives")
    sizes = torch.tensor([1, 2]).numpy(), [torch.tensor(1 + rank)] * 2  # need not be lists of int
    dist.all_to_all_single(x := empty(3), own(2 + 2 * rank), *sizes)
    dist.all_to_all(ys := [empty(), empty()], [own(), own()])
    check([x, *ys], [low, high, high, low, high])
    x, y = empty(), empty()
    for sender in (0, 1):
        dist.send(own(), peer) if rank == sender else dist.recv(x, peer)
    for work in dist.batch_isend_irecv(
        [dist.P2POp(dist.isend, own(), peer), dist.P2POp(dist.irecv, y, peer)]
    ):
        work.wait()
    check([x, y], [step + peer] * 2)
    dist.all_gather_object(objects := [None, None], step + rank)
    dist.broadcast_object_list(box := [step + rank], 1)
    check([torch.tensor([*objects, *box])], [low, high, high])
    dist.barrier()
    mark("all collectives")


torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
if sys.argv[1] == "model-aware":
    import keepstep

    run = keepstep.init(backend="auto")
else:
    dist.init_process_group("nccl")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1, device="cuda"))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)


def train(step):
    run_collectives(dist.get_rank(), step)
    model(torch.full((2,), float(step), device="cuda")).sum().backward()
    optimizer.step()
    optimizer.zero_grad()


if sys.argv[1] == "model-aware":
    is_valid = lambda: run.live and not run._session.groups.aborted  # noqa: E731
    run.protect(model=model, optimizer=optimizer)
    for step in run.steps(until=8):
        with step:
            run.report(bias=model.module.bias.item())
            train(step.number)
else:
    is_valid = lambda: step > 0  # noqa: E731  # a warm-up runs the first step alone
    for step in range(14):
        train(step)
dist.destroy_process_group()
