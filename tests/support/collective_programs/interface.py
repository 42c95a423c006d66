"""Uses process groups in ways that the generator does not, in each step, and writes the results. Usage: BACKEND"""

import os
import sys
from datetime import timedelta

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.fx.experimental.proxy_tensor import make_fx
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.flop_counter import FlopCounterMode

from tests.transparent.scripts.marks import mark


def own(count=4):
    return torch.arange(count, device=device) + 1.0 + rank


def doubled_sum(values):
    values = values.clone()
    dist.all_reduce(values)
    return values * 2


def trace():
    graph = make_fx(doubled_sum)(own())
    operators = [str(node.target) for node in graph.graph.nodes if node.op == "call_function"]
    # The graph has no wait, which only NCCL can do without.
    return operators, graph(own()) if device == "cuda" else None


def operator():
    _, work = torch.ops.c10d.broadcast_([values := own()], world.boxed(), 1, 0)
    work.wait()
    return values


def transform():
    return torch.func.grad(lambda values: (values * doubled_sum(values.detach())).sum())(own())


def group_in_a_mode():
    class Mode(TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            groups.append(dist.get_process_group_ranks(dist.ProcessGroup.unbox(args[1])))
            return func(*args, **kwargs)

    groups = []
    values = own()
    reduction = dist._make_nccl_premul_sum(0.5) if device == "cuda" else dist.ReduceOp.MAX
    with Mode():
        dist.all_reduce(values, reduction)
    return groups, values


def wait_by_tensor():
    with functional.allow_inflight_collective_as_graph_input_ctx():
        dist.all_reduce(values := own(), async_op=True)
        return functional.wait_tensor(values).clone()


def reused_options():
    options = dist.ReduceOptions()
    options.asyncOp = device == "cpu"
    results = [own(), own()]
    for options.rootRank, values in enumerate(results):
        work = world.reduce([values], options)
        if options.asyncOp:
            work.wait()
    return options.asyncOp, results[rank].clone()


def names():
    backend = world._get_backend(torch.device(device))
    return world.name(), world._get_backend_name(), backend.rank(), backend.size()


def barrier():
    dist.monitored_barrier(on_host, timedelta(seconds=60))


def rejected_calls():
    def batch():
        operations = [dist.P2POp(op, own(8)[::2], 1 - rank) for op in (dist.isend, dist.irecv)]
        dist.batch_isend_irecv(operations)

    errors = []
    calls = [
        lambda: world.broadcast(own(), "first"),
        lambda: world.broadcast(own(), 7).wait(),
        lambda: dist.all_reduce(own().short()),
        lambda: dist.all_gather_into_tensor(own(5), own()),
        lambda: dist.all_to_all_single(own(3), own(3)),
    ]
    for call in [*calls, batch] if step == STEPS - 1 else calls:  # PyTorch leaves that batch open
        try:
            call()
        except Exception as error:
            errors.append(type(error).__name__)
    return errors


def reduce_twice(group, bucket):
    """A hook of DDP whose callback communicates, which NCCL's futures allow."""
    return allreduce_hook(group, bucket).then(lambda future: doubled_sum(future.value()))


def report(*cases):
    for case in cases:
        result = case()
        with open(f"results{rank}.log", "a") as file:
            print(step, case.__name__, repr(result).replace(f"cuda:{rank}", "cuda"), file=file)


STEPS = 14
device = "cuda" if sys.argv[1] == "nccl" else "cpu"
if device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group(sys.argv[1])
world = dist.group.WORLD
on_host = dist.new_group(backend="gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1, device=device))
if device == "cuda":
    model.register_comm_hook(world, reduce_twice)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(STEPS):  # noqa: B007 - the cases read it
    report(trace, operator, transform, group_in_a_mode, wait_by_tensor, reused_options, names, barrier)
    mark("accepted")
    with FlopCounterMode(display=False):
        model(own()).sum().backward()
    report(rejected_calls)
    mark("rejected")
    optimizer.step()
    optimizer.zero_grad()
