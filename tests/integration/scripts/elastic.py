"""Plain DDP with its own checkpoints, for any world size: `elastic.py FOLDER [LAST_STEP]`.

Without a last step it trains until it has been resumed on four ranks, and then for six more steps.
"""

import itertools
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

SAVE_EVERY = 5


def build():
    torch.manual_seed(0)
    model = DistributedDataParallel(torch.nn.Linear(8, 8, bias=False))
    return model, torch.optim.Adam(model.parameters(), lr=0.01)


def train_step(model, optimizer, step):
    batch = torch.randn(12, 8, generator=torch.Generator().manual_seed(step))
    own = batch[dist.get_rank() :: dist.get_world_size()]
    (model(own) - own.sin()).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def is_done(first_step, steps):
    time.sleep(0.1)
    return first_step and dist.get_world_size() == 4 and steps == first_step + 6


def save(folder, model, optimizer, steps):
    if dist.get_rank() == 0:
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "steps": steps}
        torch.save(state, folder / "own.tmp")
        (folder / "own.tmp").replace(folder / "own.pt")


def main(folder, last_step):
    dist.init_process_group("gloo")
    model, optimizer = build()
    first_step = 0
    if (folder / "own.pt").exists():
        state = torch.load(folder / "own.pt")
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        first_step = state["steps"]
    if dist.get_rank() == 0:
        with open(folder / "starts.txt", "a") as starts:
            print(first_step, file=starts)
    for steps in itertools.count(first_step + 1):
        train_step(model, optimizer, steps - 1)
        ends = steps == last_step if last_step else is_done(first_step, steps)
        if ends or steps % SAVE_EVERY == 0:
            save(folder, model, optimizer, steps)
        if ends:
            break
    if last_step:
        dist.barrier()
        os._exit(0)  # under torchrun, gloo's threads can block a normal exit
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]) if sys.argv[2:] else 0)
