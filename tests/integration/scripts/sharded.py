"""A training script in which no rank has a replica. Flags select the layout and the features."""

from __future__ import annotations

import argparse
import contextlib
import copy
from collections.abc import Iterator
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Partial, Replicate
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    RowwiseParallel,
    SequenceParallel,
    parallelize_module,
)
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader
from torch.utils.data.distributed import DistributedSampler
from train import Net, Pipeline, Samples, pause

import keepstep

WIDTH = 32


class Exchange(torch.autograd.Function):
    """Sends an equal share of the rows to each rank."""

    @staticmethod
    def forward(context: object, rows: torch.Tensor) -> torch.Tensor:
        received = torch.empty_like(rows)
        dist.all_to_all_single(received, rows.contiguous())
        return received

    @staticmethod
    def backward(context: object, gradient: torch.Tensor) -> torch.Tensor:
        return Exchange.forward(context, gradient.contiguous())


class Experts(nn.Module):
    """One expert on each rank, as plain parameters with the same names."""

    def __init__(self, rank: int) -> None:
        super().__init__()
        with torch.random.fork_rng([]):
            torch.manual_seed(rank)
            self.expert = nn.Linear(WIDTH, WIDTH)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + Exchange.apply(self.expert(Exchange.apply(x)).tanh())


def local(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


def parallelize(net: Net, layout: str, run: keepstep.Run) -> nn.Module:
    if layout in ("fsdp", "tp", "llama"):
        mesh = init_device_mesh(run.device.type, (run.world_size,))
    if layout == "fsdp":
        for module in (*net.blocks, net):
            fully_shard(module, mesh=mesh)
    elif layout == "tp":
        for block in net.blocks:
            parallelize_module(block.linear, mesh, ColwiseParallel(output_layouts=Replicate()))
    elif layout == "llama":  # the embedding's gradient is replicated, and the norm's are partial
        net.table = nn.Embedding(65, WIDTH, device=run.device)
        net.head = nn.Sequential(nn.LayerNorm(WIDTH, device=run.device), net.head)
        plan = {
            "table": RowwiseParallel(input_layouts=Replicate()),
            "head.0": SequenceParallel(sequence_dim=0, use_local_output=True),
        }
        parallelize_module(net, mesh, plan)
    elif layout == "experts":
        net.blocks[0] = Experts(run.rank)
    elif layout in ("zero", "ddp"):
        return DistributedDataParallel(net)
    return net


def make_optimizer(model: nn.Module, arguments: argparse.Namespace) -> torch.optim.Optimizer:
    trained = [one for one in model.parameters() if one.requires_grad]
    if arguments.layout == "zero":
        from torch.distributed.optim import ZeroRedundancyOptimizer

        return ZeroRedundancyOptimizer(
            trained, torch.optim.AdamW, parameters_as_bucket_view=arguments.average, lr=1e-3
        )
    if arguments.muon:
        for one in trained:
            one.requires_grad_(one.ndim == 2)
        return torch.optim.Muon([one for one in trained if one.requires_grad], lr=1e-2, ns_steps=1)
    if arguments.layout == "llama":
        return torch.optim.AdamW(
            trained, lr=1e-3, foreach=False
        )  # one kernel cannot mix DTensors with others
    return torch.optim.AdamW(trained, lr=1e-3, fused=arguments.layout == "fsdp")


@contextlib.contextmanager
def halved(model: nn.Module) -> Iterator[None]:
    """Swap other weights in, as an evaluation of averaged weights does."""
    parts = [local(one.data).data for one in model.parameters()]
    saved = [one.clone() for one in parts]
    try:
        torch._foreach_mul_(parts, 0.5)
        yield
    finally:
        torch._foreach_copy_(parts, saved)


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument(
        "layout", choices=["fsdp", "zero", "tp", "llama", "pipeline", "experts", "single", "ddp"]
    )
    parser.add_argument("--until", type=int, required=True)
    parser.add_argument("--backend")
    parser.add_argument("--symmetric", action="store_true")
    parser.add_argument("--accumulate", type=int, default=1)
    parser.add_argument("--scaler", action="store_true", help="with clipping; every fifth update overflows")
    parser.add_argument("--keep-gradients", action="store_true", help="zero them in place")
    parser.add_argument("--average", action="store_true", help="update a weight average after each step")
    parser.add_argument("--muon", action="store_true", help="an optimizer that gathers sharded matrices")
    parser.add_argument("--local-total", action="store_true", help="register a value that differs by rank")
    parser.add_argument("--per-rank", action="store_true", help="change per-rank state after the update")
    parser.add_argument("--frozen", type=int, default=64, help="elements of a constant parameter")
    parser.add_argument("--permit", type=Path, help="pause before the step number in this file")
    return parser.parse_args()


def main() -> None:
    arguments = parse()
    layout = arguments.layout
    torch.set_num_threads(1)
    run = keepstep.init(arguments.backend, symmetric=arguments.symmetric)
    torch.manual_seed(7)
    net = Net(WIDTH, 2, norm=layout in ("fsdp", "single"), sparse=False)
    net.frozen = nn.Parameter(torch.ones(arguments.frozen), requires_grad=False)
    net.register_buffer("large", torch.ones(80_000))  # too large for the state record
    net.to(run.device)
    pipeline = Pipeline(net, run.world_size) if layout == "pipeline" else None
    model = pipeline.module if pipeline else parallelize(net, layout, run)
    if run.live:  # so a replacement has these values only if they are restored
        local(net.frozen.data).mul_(2)
        net.large.mul_(3)
    optimizer = make_optimizer(model, arguments)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=100)
    scaler = torch.amp.GradScaler(run.device.type, init_scale=256.0, enabled=arguments.scaler)
    totals = {"batches": 0, "updates": 0, "loss": 0.0}
    run.protect(model=model, optimizer=optimizer, scheduler=scheduler, scaler=scaler, totals=totals)
    weights = [one for one in model.parameters() if one.requires_grad]
    averages = nn.ParameterList(copy.deepcopy(weights)).requires_grad_(False)
    if arguments.average:
        run.protect(averages=averages)
    own = {"losses": 0.0}
    if arguments.per_rank:
        run.protect(per_rank={"own": own})
    shares = (1, 0) if layout in ("tp", "llama", "pipeline") else (run.world_size, run.rank)
    torch.manual_seed(100 + shares[1])
    data = Samples(96, WIDTH, augment=True)
    loader = DataLoader(data, 4, sampler=DistributedSampler(data, *shares))

    for step in run.steps(loader, until=arguments.until):
        if arguments.permit is not None and run.live:
            pause(arguments.permit, step.number)
        if step.micro == 0 and step.number % 5 == 4:
            with step.aside(), halved(model):
                dist.all_reduce(torch.ones(1, device=run.device))
        with step as (samples, _):
            totals["batches"] += 1
            if pipeline is not None:
                loss = pipeline.compute(samples)
            else:
                loss = model(samples.to(run.device)).pow(2).mean()
                overflows = arguments.scaler and step.number % 5 == 3
                scaler.scale(loss * float("inf") if overflows else loss).backward()
            if step.micro + 1 < arguments.accumulate:
                continue
            if layout == "experts":
                for name, parameter in model.named_parameters():
                    if parameter.requires_grad and "expert" not in name:
                        dist.all_reduce(parameter.grad)
            if arguments.scaler:
                scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(weights, 0.1)
            value = loss.item()
            if layout == "llama":  # other placements would give the same sums on two ranks
                assert model.table.weight.grad.placements == (Replicate(),)
                assert model.head[0].weight.grad.placements == (Partial(),)
            run.report(
                value=value, rate=scheduler.get_last_lr()[0], scale=scaler.get_scale(), **totals, **own
            )
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
            optimizer.zero_grad(set_to_none=not arguments.keep_gradients)
            totals["updates"] += 1
            if arguments.local_total:
                totals["loss"] += value
            if arguments.per_rank:
                own["losses"] += value
            if arguments.average:
                with torch.no_grad():
                    for average, weight in zip(averages, weights, strict=True):
                        average.lerp_(weight, 0.1)
    run.finish(lambda: print("finished", totals["updates"], flush=True))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
