"""An ordinary DDP script with validation and checkpoints. It runs unchanged under either launcher.

torchrun --nproc-per-node 2 examples/transparent/plain.py
keepstep run --nproc-per-node 2 --spares 1 examples/transparent/plain.py
"""

from __future__ import annotations

import argparse
import os

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset


def dataset(count: int) -> TensorDataset:
    points = torch.randn(count, 32)
    return TensorDataset(points, points[:, :10].argmax(1))


def train_epoch(
    model: nn.Module, optimizer: torch.optim.Optimizer, loader: DataLoader, device: torch.device
) -> None:
    model.train()
    for points, labels in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(points.to(device)), labels.to(device)).backward()
        optimizer.step()


@torch.no_grad()
def accuracy(model: nn.Module, loader: DataLoader, device: torch.device) -> float:
    model.eval()
    counts = torch.zeros(2, device=device)
    for points, labels in loader:
        counts[0] += (model(points.to(device)).argmax(1) == labels.to(device)).sum()
        counts[1] += len(labels)
    dist.all_reduce(counts)
    return float(counts[0] / counts[1])


def main() -> None:
    parser = argparse.ArgumentParser(description="Train a small classifier with DDP.")
    parser.add_argument("--epochs", type=int, default=100)
    arguments = parser.parse_args()
    device = torch.device("cpu")
    if torch.cuda.is_available():
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    torch.manual_seed(0)
    training, validation = dataset(4096), dataset(512)
    sampler = DistributedSampler[int](training)
    training_loader = DataLoader(training, batch_size=256, sampler=sampler)
    validation_loader = DataLoader(
        validation, batch_size=256, sampler=DistributedSampler(validation, shuffle=False)
    )
    layers = nn.Sequential(nn.Linear(32, 512), nn.ReLU(), nn.Dropout(0.1), nn.Linear(512, 10))
    model = DistributedDataParallel(layers.to(device))
    optimizer = torch.optim.AdamW(model.parameters())
    for epoch in range(arguments.epochs):
        sampler.set_epoch(epoch)
        train_epoch(model, optimizer, training_loader, device)
        result = accuracy(model, validation_loader, device)
        if dist.get_rank() == 0:
            print(f"epoch {epoch}: accuracy {result:.4f}")
            torch.save(layers.state_dict(), "classifier.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
