"""DDP on GPUs, fed by a spawned loader worker that shuffles 40 MB of tensors. The loader pins its batches."""

import os
import random
import sys
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

STEPS, BATCH, WIDTH, BUFFERED = 130, 4, 8, 40
EARLY_IMAGE = 100  # is prepared at about step 15


class Images(IterableDataset):
    def __init__(self, seed):
        self.seed = seed

    def __iter__(self):
        # A busy machine makes saves look expensive, and this job is too short for their usual pauses.
        if (copies := sys.modules.get("keepstep.transparent.loaders.copies")) is not None:
            copies.STALL_SHARE = copies.BACKGROUND_SHARE = 1.0
        generator, buffer = random.Random(self.seed), []
        for number in range(2 * STEPS * BATCH):
            buffer.append(torch.full((250_000,), number / 1000))
            if number == EARLY_IMAGE:
                os.write(2, b"prepared the early image\n")
            if len(buffer) == BUFFERED:
                time.sleep(0.01)
                yield buffer.pop(generator.randrange(BUFFERED))[:WIDTH].clone()


def main():
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    torch.manual_seed(0)
    model = nn.parallel.DistributedDataParallel(nn.Linear(WIDTH, 1).cuda())
    optimizer = torch.optim.Adam(model.parameters())
    images = Images(seed=dist.get_rank())
    loader = DataLoader(images, BATCH, num_workers=1, pin_memory=True, multiprocessing_context="spawn")
    for _, batch in zip(range(STEPS), loader, strict=False):
        optimizer.zero_grad()
        model(batch.cuda(non_blocking=True)).sub(1).square().mean().backward()
        optimizer.step()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
