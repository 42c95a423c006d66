"""Uses most of torch.distributed in every step. Each rank writes a running checksum of all that it received."""

import sys
import time
import uuid
import warnings
import zlib
from datetime import timedelta

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from marks import mark
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.nn.parallel import DistributedDataParallel

STEPS = int(sys.argv[1])
checksum = 0
warnings.simplefilter("ignore", FutureWarning)  # older versions of PyTorch lack the new names


def note(*values):
    global checksum
    for value in values:
        checksum = zlib.crc32(repr(value.tolist() if torch.is_tensor(value) else value).encode(), checksum)


def assert_equal_on_all_ranks(value):
    everyone = [None] * size
    dist.all_gather_object(everyone, value)
    assert everyone == [value] * size, everyone


def shared_results():
    total, turned = torch.randn(700), torch.randn(30, 40).t()
    pending = dist.all_reduce(total, async_op=True)
    dist.all_reduce(turned)
    pending.wait()
    largest = dist.all_reduce(torch.randn(3), dist.ReduceOp.MAX, async_op=True).get_future().wait()[0]
    parts = [torch.empty(2) for _ in range(size)]
    dist.all_gather(parts, torch.randn(2))
    with torch.inference_mode():
        sent = torch.randn(5)
        dist.broadcast(sent, src=size - 1)
    with dist._coalescing_manager():
        dist.all_reduce(first := torch.randn(4))
        dist.all_reduce(second := torch.randn(6))
    note(total, turned, largest, *parts, sent, first, second)
    return pending


def separate_results():
    dist.reduce_scatter_tensor(part := torch.empty(3), torch.randn(3 * size))
    dist.all_gather_into_tensor(large := torch.empty(size << 18), torch.randn(1 << 18))
    splits = [1 + (rank + other) % 2 for other in range(size)]
    dist.all_to_all_single(mixed := torch.empty(sum(splits)), torch.randn(sum(splits)), splits, splits)
    gathered = [torch.empty(2) for _ in range(size)] if rank == 0 else None
    dist.gather(torch.randn(2), gathered, dst=0)
    dist.scatter(share := torch.empty(2), gathered, src=0)
    dist.reduce(reduced := torch.randn(9), dst=1)
    dist.all_reduce(sparse := torch.randn(6).relu().to_sparse())
    summed = functional.all_reduce(torch.randn(3), "sum", dist.group.WORLD) + 0
    joined = functional.all_gather_tensor(torch.randn(3), 0, dist.group.WORLD) + 0
    note(part, large[::5000], mixed, share, reduced * (rank == 1) + 0.0, sparse.to_dense(), summed, joined)


def messages(step):
    after, before = (rank + 1) % size, (rank - 1) % size
    received = torch.empty(4)
    operations = [dist.P2POp(dist.isend, torch.randn(4), after), dist.P2POp(dist.irecv, received, before)]
    for work in dist.batch_isend_irecv(operations):
        work.wait()
    mark("messages")
    if rank == 0:
        dist.send_object_list([{"step": step, "draw": torch.rand(()).item()}], dst=1)
        dist.send(torch.randn(3), dst=1, tag=step)
    elif rank == 1:
        dist.recv_object_list(objects := [None], src=0)
        dist.recv(tagged := torch.empty(3), src=0, tag=step)
        note(objects, tagged)
    note(received)


def decisions():
    """A replacement's own clock and ids differ from those on which the other ranks have acted."""
    objects = [uuid.uuid4().hex * (1 + time.time_ns() % 7), None]
    dist.broadcast_object_list(objects, src=0)
    dist.all_reduce(clock := torch.tensor(time.time_ns() % 1000))
    for _ in range(int(clock) % 3):
        dist.barrier()
    mark("decided")
    assert_equal_on_all_ranks((objects, int(clock), run_id))


def temporary_group():
    pair = dist.new_group([0, size - 1], backend="gloo", timeout=timedelta(seconds=60))
    if rank in (0, size - 1):
        dist.all_reduce(value := torch.randn(3), group=pair)
        note(value, dist.get_backend(pair))
    mark("late group")
    dist.monitored_barrier(timeout=timedelta(seconds=60))
    dist.destroy_process_group(pair)


class Branches(nn.Module):
    def __init__(self):
        super().__init__()
        self.branches = nn.ModuleList(nn.Linear(8, 8) for _ in range(3))

    def forward(self, inputs, choice):
        return self.branches[choice](inputs)


def layers():
    return nn.Sequential(nn.Linear(8, 200), nn.BatchNorm1d(200), nn.Linear(200, 200), nn.Linear(200, 8))


dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
torch.manual_seed(rank)
note(dist.get_backend(), dist.get_backend_config())

names = [uuid.uuid4().hex]
dist.broadcast_object_list(names)
run_id = names[0]
tokens = torch.randint(100, (100_000,))
dist.broadcast(tokens, src=0)
store = dist.distributed_c10d._get_default_store()
store.set(f"greeting {rank}", f"from {rank}")
note(store.get(f"greeting {(rank + 1) % size}"))
for wrong in (
    lambda: dist.all_gather([torch.empty(3)] * size, torch.empty(2)),
    lambda: dist.broadcast(tokens, size),
):
    try:
        wrong()
    except (RuntimeError, ValueError) as error:
        note(type(error).__name__)

accumulating = DistributedDataParallel(layers(), bucket_cap_mb=0.01)
static = DistributedDataParallel(
    layers(), static_graph=True, gradient_as_bucket_view=True, bucket_cap_mb=0.01
)
choosing = DistributedDataParallel(Branches(), find_unused_parameters=True)
compressed = DistributedDataParallel(nn.Linear(8, 8))
compressed.register_comm_hook(None, default_hooks.fp16_compress_hook)
models = nn.ModuleList([accumulating, static, choosing, compressed])
optimizer = torch.optim.SGD(models.parameters(), lr=0.01, momentum=0.9)

for step in range(STEPS):
    batch = tokens[torch.randint(len(tokens), (6, 8))] / 100
    with accumulating.no_sync():
        accumulating(batch[:3]).square().mean().backward()
    compressed(choosing(static(accumulating(batch[3:])), (step + rank // 2) % 3)).square().mean().backward()
    mark("reduced")
    handle = shared_results()
    optimizer.step()
    optimizer.zero_grad()
    assert handle.is_completed()
    separate_results()
    messages(step)
    decisions()
    temporary_group()

dist.destroy_process_group()
mark("destroyed")
with open(f"checksum-{rank}.txt", "w") as file:
    file.write(f"{checksum}\n")
