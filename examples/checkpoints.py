"""Resume a sharded job after every machine has failed, and load its weights with plain PyTorch.

keepstep run --nproc-per-node 2 --checkpoint-dir build/checkpoints --checkpoint-every 100steps examples/checkpoints.py

Kill the job and run the same command again: it resumes from the newest checkpoint, bit for bit. The training code
has no checkpoint logic. To evaluate a checkpoint in one process:

python examples/checkpoints.py --evaluate build/checkpoints/step-...
"""

from __future__ import annotations

import argparse
from pathlib import Path

import torch
import torch.distributed.checkpoint as dcp
import torch.nn.functional as F  # noqa: N812
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import keepstep


def make_model() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 128), nn.GELU(), nn.Linear(128, 1))


def make_data(seed: int) -> TensorDataset:
    x = torch.randn(4096, 8, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(x, x.sin().sum(1, keepdim=True))


def train(steps: int) -> None:
    run = keepstep.init(backend="auto")
    model = make_model().to(run.device)
    fully_shard(model, mesh=init_device_mesh(run.device.type, (run.world_size,)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    run.protect(model=model, optimizer=optimizer)  # these names are also the checkpoint's keys

    data = make_data(seed=1)
    loader = DataLoader(data, 64, sampler=DistributedSampler(data, run.world_size, run.rank))
    for step in run.steps(loader, until=steps):  # step.number continues after a resume
        with step as (x, y):
            loss = F.mse_loss(model(x.to(run.device)), y.to(run.device))
            loss.backward()
            run.report(loss=loss.item())
            optimizer.step()
            optimizer.zero_grad()


def evaluate(checkpoint: Path) -> None:
    """Load the shards into an unsharded model. PyTorch unpickles the checkpoint's metadata, so it must be trusted."""
    model = make_model()
    dcp.load({"model": model.state_dict()}, checkpoint_id=checkpoint, no_dist=True)
    x, y = make_data(seed=2).tensors
    with torch.no_grad():
        print(f"held-out loss: {F.mse_loss(model(x), y):.4f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--steps", type=int, default=1000)
    parser.add_argument("--evaluate", type=Path, metavar="CHECKPOINT", help="evaluate instead of training")
    args = parser.parse_args()
    if args.evaluate:
        evaluate(args.evaluate)
    else:
        train(args.steps)


if __name__ == "__main__":
    main()
