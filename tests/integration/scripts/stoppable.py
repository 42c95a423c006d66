"""An unmodified training script that trains slowly while the file "slow" exists, so that a test can stop it."""

import hashlib
import os
import sys
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

EPOCHS, BATCHES = 3, 40


def build():
    torch.manual_seed(0)
    data = TensorDataset(torch.randn(BATCHES * 4, 6), torch.randn(BATCHES * 4, 1))
    model = nn.Sequential(nn.Linear(6, 8), nn.Dropout(0.1), nn.Linear(8, 1))
    model = fully_shard(model) if sys.argv[1] == "fsdp" else DistributedDataParallel(model)
    torch.manual_seed(1 + dist.get_rank())
    loader = DataLoader(data, batch_size=2, sampler=DistributedSampler(data), num_workers=1)
    return model, torch.optim.AdamW(model.parameters(), lr=0.01), loader


def train_step(model, optimizer, batch):
    if os.path.exists("slow"):
        time.sleep(0.1)
    optimizer.zero_grad()
    nn.functional.mse_loss(model(batch[0]), batch[1]).backward()
    optimizer.step()


def print_digest(model):
    tensors = [one.to_local() if isinstance(one, DTensor) else one for one in model.state_dict().values()]
    digest = hashlib.sha256(repr([one.tolist() for one in tensors]).encode()).hexdigest()
    sys.stdout.write(f"digest {dist.get_rank()} {digest}\n")


def main():
    dist.init_process_group("gloo")
    model, optimizer, loader = build()
    for epoch in range(EPOCHS):
        loader.sampler.set_epoch(epoch)
        for batch in loader:
            train_step(model, optimizer, batch)
    print_digest(model)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
