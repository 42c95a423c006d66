"""Trains one model for each named kind of parallelism, at any world size.

With --by-hand it uses plain PyTorch only: it loads that folder's state, trains until --until and saves its state.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import time
from collections.abc import Iterator
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor import DTensor, distribute_tensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_map_only
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

BATCH = 3


class Training:
    """The models and the step that both loops share. Odd sizes leave some ranks an empty shard."""

    def __init__(self, arguments: argparse.Namespace, device: torch.device) -> None:
        world = dist.get_world_size()
        torch.manual_seed(7)
        self.data = torch.randn(arguments.samples, 6).to(device)
        self.global_batch = arguments.global_batch or BATCH * world
        self.models, self.optimizers, self.schedulers = {}, {}, {}
        for kind in arguments.kinds:
            norm = nn.BatchNorm1d(1) if kind == "ddp" else nn.Identity()
            model = nn.Sequential(nn.Linear(6, 7), norm, nn.Dropout(0.1), nn.Tanh(), nn.Linear(7, 2)).to(
                device
            )
            if kind in ("ddp", "zero"):
                model = DistributedDataParallel(model)
            elif kind == "fsdp":
                fully_shard(model, mesh=init_device_mesh(device.type, (world,)))
            else:
                shape = (1, world) if world % 2 else (world // 2, 2)
                fully_shard(
                    model, mesh=init_device_mesh(device.type, shape, mesh_dim_names=("outer", "inner"))
                )
            if kind == "zero":
                optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam, lr=0.01)
            else:
                optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, foreach=False)
            self.models[kind], self.optimizers[kind] = model, optimizer
            self.schedulers[kind] = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)
        self.own = {"sum": 0.0}
        torch.manual_seed(100 + dist.get_rank())
        random.seed(5)  # equal on all ranks

    def backward(self, indices: torch.Tensor) -> dict[str, float]:
        batch, target = self.data[indices.to(self.data.device)][:, None], random.random()
        losses = {kind: (model(batch) - target).pow(2).sum() for kind, model in self.models.items()}
        (sum(losses.values()) * dist.get_world_size() / self.global_batch).backward()
        self.own["sum"] += float(batch.sum())
        samples = {f"sample_{at}": index for at, index in enumerate(indices.tolist())}
        return {kind: loss.item() for kind, loss in losses.items()} | self.own | samples

    def update(self) -> None:
        for kind, optimizer in self.optimizers.items():
            optimizer.step()
            optimizer.zero_grad()
            self.schedulers[kind].step()


def with_keepstep(arguments: argparse.Namespace) -> None:
    import keepstep

    run = keepstep.init(arguments.backend, symmetric=arguments.symmetric)
    training, indices = Training(arguments, run.device), range(arguments.samples)
    for kind, model in training.models.items():
        run.protect(**{kind: model, f"{kind}_optimizer": training.optimizers[kind]})
        run.protect(**{f"{kind}_scheduler": training.schedulers[kind]})
    run.protect(per_rank={"own": training.own})
    if arguments.global_batch:
        loader = DataLoader(indices, batch_sampler=run.batch_sampler(indices, arguments.global_batch))
    else:
        loader = DataLoader(indices, BATCH, sampler=DistributedSampler(indices))
    for step in run.steps(loader, until=arguments.until):
        with step as batch:
            if arguments.slow and arguments.slow.exists():
                time.sleep(0.2)
            run.report(**training.backward(batch))
            training.update()


def batches_by_hand(arguments: argparse.Namespace, position: dict) -> Iterator[torch.Tensor]:
    """Yield batches of the samples that are not in `position["seen"]`, and add those of all ranks to it."""
    rank, world, size = dist.get_rank(), dist.get_world_size(), arguments.global_batch
    while True:
        order = torch.randperm(arguments.samples, generator=torch.Generator().manual_seed(position["epoch"]))
        rest = [index for index in order.tolist() if index not in position["seen"]]
        if size:
            whole = BatchSampler(range(len(rest)), size, drop_last=False)
            loader = DataLoader(rest, batch_sampler=[batch[rank::world] for batch in whole])
        else:
            loader = DataLoader(rest, BATCH, sampler=DistributedSampler(rest, shuffle=False))
        for batch in loader:
            dist.all_gather_object(batches := [None] * world, batch.tolist())
            position["seen"].update(*batches)
            yield batch
        position.update(epoch=position["epoch"] + 1, seen=set())


def load_by_hand(training: Training, folder: Path) -> dict:
    def like(value: torch.Tensor, own: torch.Tensor) -> torch.Tensor:
        sharded = isinstance(own, DTensor) and value.ndim
        return distribute_tensor(value, own.device_mesh, own.placements) if sharded else value

    saved, rank = torch.load(folder / "state.pt", weights_only=False), dist.get_rank()
    for kind, model in training.models.items():
        weights, optimizer, scheduler = saved[kind]
        model.load_state_dict({name: like(weights[name], own) for name, own in model.state_dict().items()})
        for at, own in enumerate(model.parameters()):
            optimizer["state"][at] = {key: like(value, own) for key, value in optimizer["state"][at].items()}
        training.optimizers[kind].load_state_dict(optimizer)
        training.schedulers[kind].load_state_dict(scheduler)
    random.setstate(saved["random"])
    if rank < len(saved["ranks"]):
        training.own, states = saved["ranks"][rank]
        for generator, state in zip(torch_generators(), states, strict=True):
            generator.set_state(state)
    else:
        torch.manual_seed(random.Random(f"{100 + rank} {saved['position']['step']}").getrandbits(63))
    return saved["position"]


def torch_generators() -> list[torch.Generator]:
    if not torch.cuda.is_initialized():
        return [torch.default_generator]
    return [torch.default_generator, torch.cuda.default_generators[torch.cuda.current_device()]]


def save_by_hand(training: Training, folder: Path, position: dict) -> None:
    saved = {"position": position, "random": random.getstate(), "ranks": [None] * dist.get_world_size()}
    dist.all_gather_object(saved["ranks"], (training.own, [own.get_state() for own in torch_generators()]))
    for kind, optimizer in training.optimizers.items():
        if kind == "zero":
            optimizer.consolidate_state_dict()
        if kind != "zero" or dist.get_rank() == 0:
            states = [
                own.state_dict() for own in (training.models[kind], optimizer, training.schedulers[kind])
            ]
            whole = tree_map_only(DTensor, DTensor.full_tensor, states)
            saved[kind] = tree_map_only(torch.Tensor, torch.Tensor.cpu, whole)
    if dist.get_rank() == 0:
        torch.save(saved, folder / "state.pt")


def by_hand(arguments: argparse.Namespace) -> None:
    folder, device = arguments.by_hand, torch.device("cpu")
    if arguments.backend:
        torch.cuda.set_device(device := torch.device("cuda", int(os.environ["LOCAL_RANK"])))
    dist.init_process_group(arguments.backend or "gloo")
    training, position = Training(arguments, device), {"step": 0, "epoch": 0, "seen": set()}
    if (folder / "state.pt").exists():
        position = load_by_hand(training, folder)
    batches = batches_by_hand(arguments, position)
    with open(folder / f"rank-{dist.get_rank()}.jsonl", "a") as log:
        for step in range(position["step"], arguments.until):
            print(json.dumps([step, dist.get_rank(), training.backward(next(batches))]), file=log)
            training.update()
    save_by_hand(training, folder, position | {"step": arguments.until})
    dist.barrier()
    os._exit(0)  # gloo's threads can abort a normal exit


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("kinds", nargs="+", choices=["ddp", "zero", "fsdp", "hsdp"])
    parser.add_argument("--until", type=int, required=True)
    parser.add_argument("--samples", type=int, default=156)
    parser.add_argument("--global-batch", type=int, help=f"default: {BATCH} samples per rank")
    parser.add_argument("--backend")
    parser.add_argument("--symmetric", action="store_true")
    parser.add_argument("--slow", type=Path, help="train slowly while this file exists")
    parser.add_argument("--by-hand", type=Path)
    options = parser.parse_args()
    (by_hand if options.by_hand else with_keepstep)(options)
