"""Training whose backward pass is not deterministic, as with atomics. Usage: ordinary_kernels.py CASE

plain: it also lists a directory in each step.
warn_only, deterministic: it also calls `torch.use_deterministic_algorithms`.
batches: libc's generator, which no snapshot holds, shifts each batch a little.
"""

import ctypes
import os
import sys

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, TensorDataset

from tests.transparent.scripts.marks import mark

CASE, STEPS = sys.argv[1], 40


def in_any_order(gradient):
    """Add up shares of the gradient, in an order that no seed decides."""
    return sum(gradient * (share / 210) for share in sorted(range(1, 21), key=lambda _: os.urandom(4)))


def collate(samples):
    shift = ctypes.CDLL(None).rand() % 1000 / 1e5 if CASE == "batches" else 0.0
    return torch.stack([sample for (sample,) in samples]) + shift


device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
torch.cuda.set_device(device)
dist.init_process_group("nccl")
if CASE in ("warn_only", "deterministic"):
    torch.use_deterministic_algorithms(True, warn_only=CASE == "warn_only")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 16).to(device))
optimizer = torch.optim.AdamW(model.parameters())
for batch in DataLoader(TensorDataset(torch.randn(8 * STEPS, 16) + 1), 8, collate_fn=collate):
    output = model(batch.to(device))
    output.register_hook(in_any_order)
    del batch
    loss = output.square().mean()
    loss.backward()
    mark("backward")
    optimizer.step()
    optimizer.zero_grad()
    if CASE == "plain":
        os.listdir(".")  # as in a search for a stop file; a drill may then doubt its own result
dist.destroy_process_group()
