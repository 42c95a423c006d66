"""A loop that holds five data files: from its setup or from a later step, open or mapped, and in loader workers.

With `reopen`, the loader's workers map their file again.

Usage: held_data.py STEPS [reopen]
"""

import mmap
import sys
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist


def mapped(name):
    with open(name, "rb") as file:
        return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)


class Tokens(torch.utils.data.Dataset):
    def __init__(self):
        self.tokens = np.memmap(Path("tokens.bin"), np.uint8, "r")

    def __len__(self):
        return 10_000

    def __getitem__(self, index):
        return torch.tensor(np.array(self.tokens[8 * index :][:8])) / 256


def start_worker(_):
    if "reopen" in sys.argv:
        torch.utils.data.get_worker_info().dataset.__init__()


dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
loader = torch.utils.data.DataLoader(Tokens(), batch_size=4, num_workers=1, worker_init_fn=start_worker)
weights = mapped("weights.bin")
labels = open(f"labels-{rank}.bin", "rb", buffering=0)  # noqa: SIM115
shard = noise = None
for step, batch in zip(range(int(sys.argv[1])), loader, strict=False):
    if step == 3:
        shard = open("shard.bin", "rb", buffering=0)  # noqa: SIM115
        noise = mapped("noise.bin")
    target = torch.tensor(list(labels.read(8))) / 256
    if step >= 3:
        target += torch.tensor(list(shard.read(8))) / 256 + noise[step] / 256
    ((model(batch) - target).square().mean() * weights[step]).backward()
    optimizer.step()
    optimizer.zero_grad()
dist.destroy_process_group()
