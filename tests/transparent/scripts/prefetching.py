"""Trains from torchdata's threaded nodes, and validates with a loader whose state counts prefetched batches."""

import queue
import threading

import torch
import torch.distributed as dist
from torchdata import nodes


def sample(index):
    return torch.randn(4, generator=torch.Generator().manual_seed(index))


class Validation:
    def __init__(self):
        self.start = 0
        self.read = 0

    def state_dict(self):
        return {"read": self.read}

    def load_state_dict(self, state):
        self.start = state["read"]

    def fill(self, batches):
        for index in range(self.start, 10**6):
            self.read = index + 1
            batches.put(sample(index))

    def __iter__(self):
        batches = queue.Queue(2)
        threading.Thread(target=self.fill, args=(batches,), daemon=True).start()
        while True:
            yield batches.get()


dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.AdamW(model.parameters())
sampler = torch.utils.data.DistributedSampler(range(80))
node = nodes.ParallelMapper(nodes.SamplerWrapper(sampler), sample, num_workers=2)
node = nodes.Prefetcher(nodes.Mapper(nodes.Batcher(node, 2), torch.stack), 2)
loader = nodes.Loader(node)
held_out = iter(Validation())
scale = 1.0
for _epoch in range(3):
    for step, batch in enumerate(loader):
        (scale * model(batch).square().mean()).backward()
        optimizer.step()
        optimizer.zero_grad()
        if step % 10 == 3:
            with torch.no_grad():
                scale = sum(model.module(next(held_out)).abs().mean().item() for _ in range(12))
dist.destroy_process_group()
