"""An unmodified script with many kinds of state. A stored checkpoint holds this file's digest: never edit it."""

import collections
import dataclasses
import enum
import functools
import hashlib
import itertools
import random
import sys

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler

LAYOUT = sys.argv[1]
ORDER = list(range(1500))  # large enough to be stored as a pool
seen = collections.Counter()


class Phase(enum.Enum):
    EARLY = 1
    LATE = 2


@dataclasses.dataclass
class Progress:
    step: int = 0
    phase: Phase = Phase.EARLY
    recent: collections.deque = dataclasses.field(default_factory=lambda: collections.deque(maxlen=3))
    labels: set = dataclasses.field(default_factory=set)


class Augmented(Dataset):
    def __init__(self):
        self.rows, self.served = torch.rand(320, 4), 0

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        self.served += 1  # state that only a loader worker has
        noise = random.random() + np.random.uniform() + self.served / 64
        return self.rows[index] * noise + torch.rand(4), index


@functools.lru_cache
def weight_of(label):
    return random.random()


def running_total():
    total = 0.0

    def add(value):
        nonlocal total
        total += value
        return total

    return add


def scales(generator):
    for base in itertools.cycle((1.0, 0.5, 0.25)):
        yield base + generator.random()


def digest(tensors):
    local = [one.to_local() if hasattr(one, "to_local") else one for one in tensors]
    return hashlib.sha256(b"".join(one.detach().numpy().tobytes() for one in local)).hexdigest()[:16]


def main():
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    seed = [7 if rank == 0 else None]
    dist.broadcast_object_list(seed)
    torch.manual_seed(seed[0])
    data = Augmented()
    net = nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.ReLU(), nn.Linear(6, 4))
    if LAYOUT == "fsdp":
        from torch.distributed.fsdp import fully_shard

        model = fully_shard(net)
    else:
        model = nn.parallel.DistributedDataParallel(net)
    torch.manual_seed(rank)
    random.seed(rank)
    np.random.seed(rank)
    loader = DataLoader(data, 2, sampler=DistributedSampler(data), num_workers=2 if LAYOUT == "ddp" else 0)
    # The fused kernel avoids the square root of MKL, which rounds differently between processors.
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, fused=True)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 16, 0.5)
    progress, add, scale = Progress(), running_total(), scales(np.random.default_rng(rank))
    average, counts, generator = torch.zeros(()), np.zeros(4), torch.Generator().manual_seed(rank)
    with open(f"steps{rank}.txt", "a", buffering=1) as log:
        for epoch in range(2):
            loader.sampler.set_epoch(epoch)
            random.shuffle(ORDER)
            for rows, indices in itertools.islice(loader, 10 if epoch else 80):
                label = int(indices[0]) % 4
                target = torch.rand(2, 4, generator=generator) * next(scale) * weight_of(label)
                loss = (model(rows) - target).square().mean()
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                scheduler.step()
                average.mul_(0.5).add_(loss.detach())
                dist.all_reduce(average)
                seen[label] += 1
                counts[label] += ORDER[progress.step]
                progress.recent.append(label)
                progress.labels.add(label)
                progress.phase = Phase.LATE if progress.step > 40 else Phase.EARLY
                values = (progress, add(loss.item()), average.item(), seen, counts.tolist())
                state = digest([*net.state_dict().values(), torch.tensor(list(repr(values).encode()))])
                print(progress.step, indices.tolist(), state, file=log)
                progress.step += 1
    dist.destroy_process_group()


main()
