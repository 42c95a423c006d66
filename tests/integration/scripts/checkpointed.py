"""Trains one small model for each named kind of parallelism, so that one job covers them all."""

from __future__ import annotations

import argparse
import random
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor import DTensor, Replicate
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import keepstep

INPUTS = 6


class Net(nn.Module):
    """Its layers run in reverse order of definition, so DDP's rebuilt buckets differ from the first ones.

    Odd sizes shard unevenly, and leave some ranks nothing of the head.
    """

    def __init__(self, width: int, *, norm: bool = False) -> None:
        super().__init__()
        self.head = nn.Linear(width, 1)
        self.second, self.first = nn.Linear(width, width), nn.Linear(width, width)
        self.norm = nn.BatchNorm1d(width) if norm else nn.Identity()
        self.stem = nn.Linear(INPUTS, width)
        self.scale = nn.Parameter(torch.rand(width) + 0.5, requires_grad=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = nn.functional.dropout(self.norm(self.stem(x)) * self.scale, 0.1)
        return self.head(self.second(self.first(x).tanh()).tanh())


def build(kind: str, width: int, device: torch.device) -> tuple[nn.Module, nn.Module, torch.optim.Optimizer]:
    """Return the plain model, the wrapped one and its optimizer."""
    rank, world = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(rank % 2 if kind == "stages" else 7)
    net = model = Net(width, norm=kind == "ddp").to(device)
    if kind in ("ddp", "zero", "static"):
        model = DistributedDataParallel(
            net, bucket_cap_mb=0.001, gradient_as_bucket_view=kind == "ddp", static_graph=kind == "static"
        )
    elif kind == "fsdp":
        fully_shard(net, mesh=init_device_mesh(device.type, (world,)))
    else:
        mesh = init_device_mesh(device.type, (world // 2, 2), mesh_dim_names=("outer", "inner"))
        if kind == "tp":
            parallelize_module(net.first, mesh["inner"], ColwiseParallel(output_layouts=Replicate()))
        fully_shard(net, mesh=mesh if kind == "hsdp" else mesh["outer"])  # two stages have equal names
    trained = [parameter for parameter in net.parameters() if parameter.requires_grad]
    if kind == "zero":
        return net, model, ZeroRedundancyOptimizer(trained, torch.optim.Adam, lr=0.01)
    if kind == "hsdp":
        return net, model, torch.optim.SGD(trained, lr=0.05, momentum=0.9)
    return net, model, torch.optim.AdamW(trained, lr=0.01, foreach=False)


def whole_weights(nets: dict[str, nn.Module]) -> dict[str, dict[str, torch.Tensor]]:
    return {
        kind: {
            name: (one.full_tensor() if isinstance(one, DTensor) else one).cpu().clone()
            for name, one in net.state_dict().items()
        }
        for kind, net in nets.items()
    }


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("kinds", nargs="+", choices=["ddp", "static", "zero", "fsdp", "hsdp", "tp", "stages"])
    parser.add_argument("--until", type=int, default=12)
    parser.add_argument("--width", type=int, default=18)
    parser.add_argument("--backend")
    parser.add_argument("--weights", type=Path, help="folder for the whole weights before each step")
    arguments = parser.parse_args()

    torch.set_num_threads(1)
    run = keepstep.init(arguments.backend)
    nets, models, optimizers, schedulers = {}, {}, {}, {}
    for kind in arguments.kinds:
        nets[kind], models[kind], optimizers[kind] = build(kind, arguments.width, run.device)
        schedulers[kind] = torch.optim.lr_scheduler.ExponentialLR(optimizers[kind], 0.9)
        run.protect(**{kind: models[kind], f"{kind}_optimizer": optimizers[kind]})
        run.protect(**{f"{kind}_scheduler": schedulers[kind]})
    totals, own = {"batches": 0}, {"sum": 0.0}
    run.protect(totals=totals, per_rank={"own": own})
    data = TensorDataset(torch.randn(20 * run.world_size, INPUTS, generator=torch.Generator().manual_seed(1)))
    loader = DataLoader(data, 4, sampler=DistributedSampler(data, run.world_size, run.rank))
    torch.manual_seed(100 + run.rank)
    random.seed(run.rank)

    for step in run.steps(loader, until=arguments.until):
        if arguments.weights:
            with step.aside():
                weights = whole_weights(nets)
                if run.live and run.rank < 2:
                    torch.save(weights, arguments.weights / f"{step.number}-{run.rank}.pt")
        with step as (batch,):
            own["sum"] += float(batch.sum()) + random.random()
            totals["batches"] += 1
            loss = sum((model(batch.to(run.device)) - 1).pow(2).mean() for model in models.values())
            loss.backward()
            run.report(loss=loss.item(), own=own["sum"], batches=totals["batches"], index=step.index)
            for kind, optimizer in optimizers.items():
                optimizer.step()
                schedulers[kind].step()
                optimizer.zero_grad(set_to_none="ddp" not in optimizers)  # kept gradients are state too


if __name__ == "__main__":
    main()
