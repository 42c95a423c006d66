"""Two epochs with gradient accumulation over one of several data sources. Reports every sample id."""

from __future__ import annotations

import argparse
import os
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import datasets
import torch
from accelerate import Accelerator
from datasets.distributed import split_dataset_by_node
from torch import nn
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader
from train import pause

import keepstep

SAMPLES = 400  # 100 batches per rank, so that an epoch ends within an accumulation of 3


class Unseeded:
    def __iter__(self) -> Iterator[Any]:
        return ({"id": torch.tensor(list(os.urandom(2)))} for _ in range(18))


class Reordered:
    """Its order changes once the file exists, but an iteration that has begun does not notice."""

    def __iter__(self) -> Iterator[Any]:
        order = range(18, 0, -1) if arguments.switch.exists() else range(18)
        return ({"id": torch.tensor([index, index])} for index in order)


def make_loader(kind: str) -> Any:
    table = datasets.Dataset.from_dict({"id": range(SAMPLES)})
    stream = table.to_iterable_dataset(num_shards=8)
    if kind == "dispatcher":
        return accelerator.prepare(DataLoader(stream.shuffle(seed=1, buffer_size=16), 2))
    if kind == "shard":
        return accelerator.prepare(DataLoader(table, 2, shuffle=True))
    if kind == "torchdata":
        return StatefulDataLoader(split_dataset_by_node(stream, run.rank, run.world_size), 2, num_workers=2)
    if kind == "fixed-shard":
        return DataLoader(stream.shard(run.world_size, run.rank), 2)
    return Reordered() if kind == "reordered" else Unseeded()


parser = argparse.ArgumentParser()
parser.add_argument("kind")
parser.add_argument("--symmetric", action="store_true")
parser.add_argument("--permit", type=Path)
parser.add_argument("--switch", type=Path)
parser.add_argument("--break-at", type=int)
arguments = parser.parse_args()

run = keepstep.init(symmetric=arguments.symmetric)
torch.manual_seed(run.rank)
net = nn.Sequential(nn.Embedding(SAMPLES, 8), nn.Dropout(0.2), nn.Linear(8, 1))
optimizer = torch.optim.AdamW(net.parameters())
uses_accelerate = arguments.kind in ("dispatcher", "shard")
if uses_accelerate:
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=3)
    model, optimizer = accelerator.prepare(net, optimizer)
else:
    model = nn.parallel.DistributedDataParallel(net)
loader = make_loader(arguments.kind)
run.protect(model=model, optimizer=optimizer)

for step in run.steps(loader, epochs=2):
    if arguments.permit is not None and run.live:
        pause(arguments.permit, step.number)
    if arguments.switch is not None and run.live and step.number == 2:
        arguments.switch.touch()
    if step.number == arguments.break_at:
        break
    with step as batch, accelerator.accumulate(model) if uses_accelerate else nullcontext():
        loss = model(batch["id"]).square().mean()
        loss.backward()
        # The collective interrupts the survivors in the micro-batch of the failure, not only in the last one.
        torch.distributed.all_reduce(loss.detach())
        ids = {f"id_{step.micro}_{row}": sample for row, sample in enumerate(batch["id"].tolist())}
        run.report(loss=loss.item(), **ids)
        if uses_accelerate or step.micro == 3:
            optimizer.step()
            optimizer.zero_grad()
run.finish(lambda: print("finished"))
