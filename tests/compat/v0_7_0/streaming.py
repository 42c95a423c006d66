"""An unmodified script that shuffles a stream and writes files. A stored checkpoint holds its digest: never edit it."""

import os
import random
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

STEPS = 90
BUFFER_ITEMS = 40
ITEM_BYTES = 1 << 20  # the buffer is too large for a snapshot, but compresses well
SLOW_SAMPLE = 10  # a warm-up does not read this far, and the earlier samples are too fast for a copy


class Shuffled(IterableDataset):
    def __init__(self, seed):
        self.seed = seed

    def __iter__(self):
        generator = random.Random(self.seed)
        buffer = []
        for number in range(BUFFER_ITEMS + STEPS - 1):
            buffer.append(bytes([number]) * ITEM_BYTES)
            if len(buffer) < BUFFER_ITEMS:
                continue
            sample = number + 1 - BUFFER_ITEMS
            if sample == SLOW_SAMPLE:  # this makes a copy of the buffer worth its cost
                os.write(2, b"reading the slow sample\n")
                time.sleep(20)
            elif sample > SLOW_SAMPLE:  # the copy must arrive before the checkpoint
                time.sleep(0.05)
            yield buffer.pop(generator.randrange(BUFFER_ITEMS))[-1]


def main():
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)
    model = nn.parallel.DistributedDataParallel(nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with open(f"steps{rank}.txt", "a", buffering=1) as log:
        for step, sample in enumerate(DataLoader(Shuffled(rank), num_workers=1)):
            loss = (model(sample / 128) - 1).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            print(step, sample.item(), loss.item().hex(), file=log)
            if rank == 0 and step % 20 == 0:
                os.makedirs(f"saves/step-{step}")  # fails if a resume has left the directory
                with open(f"saves/step-{step}/bias.txt", "x") as file:
                    print(model.module.bias.item().hex(), file=file)
    dist.destroy_process_group()


main()
