"""Trains on a stream whose state cannot be copied, so that a restore reads its epoch again.

The files in the folder `--told` change the pace of the processes that start after them: `slow` makes a sample take
SLOW_S, and `stuck` makes one block.
"""

import argparse
import datetime
import hashlib
import itertools
import os
import time

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

SAMPLE_S = 0.02
SLOW_S = 0.15
STUCK_AT = 30

parser = argparse.ArgumentParser()
parser.add_argument("--source", choices=["workers", "datasets"], default="workers")
parser.add_argument("--epochs", type=int, nargs="+", required=True, help="the steps of each")
parser.add_argument("--told", required=True)
parser.add_argument("--timeout", type=float, default=600)
options = parser.parse_args()


def is_told(word):
    return os.access(os.path.join(options.told, word), os.F_OK)


def samples(seed):
    """A hash object is native, so no snapshot can hold this generator."""
    worker = get_worker_info()
    digest = hashlib.sha256(f"{seed} {worker and worker.id}".encode())
    is_slow = is_told("slow")
    is_stuck = is_told("stuck")
    for number in itertools.count():
        time.sleep(SLOW_S if is_slow and is_told("slow") else SAMPLE_S)
        while is_stuck and number == STUCK_AT:
            time.sleep(1)
        digest.update(b"more")
        yield {"x": [value / 256 for value in digest.digest()[:4]]}


class Corpus(IterableDataset):
    def __init__(self):
        self.seed = ""

    def __iter__(self):
        return samples(self.seed)


def collate(rows):
    return torch.tensor([row["x"] for row in rows])


def main():
    dist.init_process_group("gloo", timeout=datetime.timedelta(seconds=options.timeout))
    rank = dist.get_rank()
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
    optimizer = torch.optim.AdamW(model.parameters())
    if options.source == "workers":
        dataset = Corpus()
        loader = DataLoader(dataset, batch_size=2, num_workers=2, collate_fn=collate)
    else:
        import datasets

        dataset = datasets.IterableDataset.from_generator(samples, gen_kwargs={"seed": str(rank)})
        dataset = dataset.shuffle(seed=0, buffer_size=4)
        loader = DataLoader(dataset, batch_size=1, collate_fn=collate)
    for epoch, steps in enumerate(options.epochs):
        if options.source == "workers":
            dataset.seed = f"{rank} {epoch}"
        else:
            dataset.set_epoch(epoch)
        for _, batch in zip(range(steps), loader, strict=False):
            model(batch).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
