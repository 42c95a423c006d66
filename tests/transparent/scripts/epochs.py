"""Nested epoch functions with tqdm, meters, BatchNorm, validation that steers the rate, and a snapshot."""

import argparse
import collections
import os
import random

import numpy as np
import torch
import torch.distributed as dist
from marks import mark
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler
from tqdm import tqdm


class Augmented(Dataset):
    def __init__(self, size):
        self.images = torch.randn(size, 3, 8, 8)

    def __len__(self):
        return len(self.images)

    def __getitem__(self, index):
        image = self.images[index].flip(1) if random.random() < 0.5 else self.images[index]
        return image * np.random.uniform(0.9, 1.1) + 0.1 * torch.randn_like(image), index % 5


class Meter:
    def __init__(self):
        self.window, self.total = collections.deque(maxlen=3), 0

    def update(self, value):
        self.window.append(value)
        self.total += value


def train_step(model, optimizer, x, y, meters):
    optimizer.zero_grad()
    output = model(x)
    loss = nn.functional.cross_entropy(output, y)
    loss.backward()
    mark("backward")
    optimizer.step()
    meters["right"].update((output.argmax(1) == y).sum().item())
    return loss.item()


def train_one_epoch(model, optimizer, loader):
    model.train()
    meters, total = collections.defaultdict(Meter), 0.0
    for x, y in tqdm(loader):
        total += train_step(model, optimizer, x, y, meters)  # the old total is on the value stack meanwhile
    return total / len(loader), meters["right"].total, list(meters["right"].window)


@torch.no_grad()
def validate(model, loader):
    model.eval()
    total = torch.zeros(())
    for x, y in loader:
        total += nn.functional.cross_entropy(model(x), y)
        mark("evaluation")
    dist.all_reduce(total)
    return total.item()


def main(args):
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)
    options = {"batch_size": 8, "num_workers": args.workers, "persistent_workers": args.persistent}
    train, val = (
        DataLoader(data, sampler=DistributedSampler(data), **options)
        for data in (Augmented(150), Augmented(48))
    )
    torch.manual_seed(rank)
    random.seed(rank)
    np.random.seed(rank)
    net = nn.Sequential(
        nn.Conv2d(3, 8, 3), nn.BatchNorm2d(8), nn.ReLU(), nn.Dropout(), nn.Flatten(), nn.Linear(288, 5)
    )
    first, history = 0, []
    if os.path.exists("snapshot.pt"):
        first, weights = torch.load("snapshot.pt")
        net.load_state_dict(weights)
    model = nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.SGD(model.parameters(), 0.02, momentum=0.9)
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.7, patience=0)
    for epoch in range(first, args.epochs):
        train.sampler.set_epoch(epoch)
        history.append((epoch, train_one_epoch(model, optimizer, train), validate(model, val)))
        plateau.step(history[-1][-1])
        if rank == 0:
            torch.save((epoch + 1, net.state_dict()), "snapshot.tmp")
            mark("saving")
            os.replace("snapshot.tmp", "snapshot.pt")
        dist.barrier()
    mark("after the loop")
    with open(f"result{rank}.txt", "w") as result:
        print(first, *history, net[1].running_var.tolist(), sep="\n", file=result)
    dist.destroy_process_group()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--epochs", type=int, default=5)
    parser.add_argument("--workers", type=int, default=0)
    parser.add_argument("--persistent", action="store_true")
    main(parser.parse_args())
