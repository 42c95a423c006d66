"""The training script for the failure matrix. Flags select the features it uses."""

from __future__ import annotations

import argparse
import contextlib
import gc
import os
import sys
import time
import traceback
from collections import OrderedDict
from functools import partial
from pathlib import Path

import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, Dataset
from torch.utils.data.distributed import DistributedSampler

import keepstep


class Samples(Dataset[tuple[torch.Tensor, int]]):
    """Sample i is derived from i. With `augment`, it also draws from the global generator."""

    def __init__(self, count: int, width: int, augment: bool) -> None:
        self.count, self.width, self.augment = count, width, augment

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        sample = torch.randn(self.width, generator=torch.Generator().manual_seed(index))
        if self.augment:
            sample = sample + 0.01 * torch.randn(self.width)
        return sample, index


class Block(nn.Module):
    def __init__(self, width: int, norm: bool) -> None:
        super().__init__()
        self.linear = nn.Linear(width, width)
        self.norm = nn.BatchNorm1d(width) if norm else nn.Identity()
        self.drop = nn.Dropout(0.1)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + self.drop(torch.relu(self.norm(self.linear(x))))


def wrap(
    model: nn.Module, parallel: str, blocks: nn.ModuleList, world: int, *, static: bool = False
) -> nn.Module:
    if parallel == "ddp":
        return DistributedDataParallel(model, bucket_cap_mb=0.05, static_graph=static)
    if parallel == "hsdp":
        from torch.distributed.fsdp import fully_shard

        mesh = init_device_mesh("cpu", (world // 2, 2), mesh_dim_names=("replicate", "shard"))
        for block in blocks:
            fully_shard(block, mesh=mesh)
        fully_shard(model, mesh=mesh)
    if parallel == "tp":
        from torch.distributed.tensor import Replicate
        from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module
        from torch.distributed.tensor.parallel.ddp import _pre_dp_module_transform

        mesh = init_device_mesh("cpu", (world // 2, 2), mesh_dim_names=("dp", "tp"))
        for block in blocks:
            parallelize_module(block.linear, mesh["tp"], ColwiseParallel(output_layouts=Replicate()))
        _pre_dp_module_transform(model)
        return DistributedDataParallel(model, process_group=mesh.get_group("dp"), bucket_cap_mb=0.05)
    return model


class Net(nn.Module):
    def __init__(self, width: int, depth: int, norm: bool, sparse: bool) -> None:
        super().__init__()
        self.table = nn.Embedding(64, width, sparse=True) if sparse else None
        self.blocks = nn.ModuleList(Block(width, norm) for _ in range(depth))
        self.head = nn.Linear(width, 8)
        self.recomputed = False

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if self.table is not None:
            x = x + self.table((8 * x[:, 0]).long().clamp(-32, 31) + 32)
        for block in self.blocks:
            x = checkpoint(block, x, use_reentrant=False) if self.recomputed else block(x)
        return self.head(x)


class Pipeline:
    """A two-stage pipeline. Even ranks have the first half of the blocks, odd ranks the rest and the head."""

    def __init__(self, net: Net, world: int) -> None:
        from torch.distributed.pipelining import PipelineStage, Schedule1F1B

        mesh = init_device_mesh("cpu", (world // 2, 2), mesh_dim_names=("dp", "pp"))
        self.replicas = mesh.get_group("dp")
        self.last = mesh.get_local_rank("pp") == 1
        half = len(net.blocks) // 2
        parts = dict(net.blocks.named_children())
        for name in list(parts)[:half] if self.last else list(parts)[half:]:
            del parts[name]
        self.module = nn.Sequential(OrderedDict(parts))
        if self.last:
            self.module.add_module("head", net.head)
        stage = PipelineStage(self.module, int(self.last), 2, torch.device("cpu"), group=mesh.get_group("pp"))
        self.schedule = Schedule1F1B(stage, n_microbatches=4, loss_fn=lambda out, _: out.pow(2).mean())

    def compute(self, samples: torch.Tensor) -> torch.Tensor:
        """Run all micro-batches. Return the loss, or the gradient norm on the first stage."""
        losses: list[torch.Tensor] = []
        if self.last:
            self.schedule.step(target=samples, losses=losses)
        else:
            self.schedule.step(samples)
        for parameter in self.module.parameters():
            torch.distributed.all_reduce(parameter.grad, group=self.replicas)
        return sum(losses) if losses else sum(p.grad.abs().sum() for p in self.module.parameters())


def pause(permit: Path, step: int, limit_s: float = 120.0) -> None:
    """Wait until the number in `permit` exceeds `step`. This does not affect the results."""
    deadline_s = time.monotonic() + limit_s
    while int(permit.read_text() or 0) <= step:
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"step {step} was not permitted in {limit_s} s")
        time.sleep(0.01)


def log_heap_scan(event: str, arguments: object) -> None:
    if event == "gc.get_objects":
        modules = (frame.f_globals["__name__"] for frame, _ in traceback.walk_stack(sys._getframe(1)))
        print("heap scan in", next(name for name in modules if not name.endswith(".heap")), file=sys.stderr)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--parallel", default="ddp", choices=["ddp", "hsdp", "tp", "pp", "plain"])
    parser.add_argument("--epochs", type=int, default=2)
    parser.add_argument("--samples", type=int, default=192)
    parser.add_argument("--batch", type=int, default=4)
    parser.add_argument("--until", type=int)
    parser.add_argument("--workers", type=int, default=0)
    parser.add_argument("--accumulate", type=int, default=1)
    parser.add_argument("--width", type=int, default=32)
    parser.add_argument("--depth", type=int, default=4)
    parser.add_argument("--symmetric", action="store_true")
    parser.add_argument("--norm", action="store_true")
    parser.add_argument("--augment", action="store_true")
    parser.add_argument("--aside", action="store_true")
    parser.add_argument("--scaler", action="store_true")
    parser.add_argument("--overflow", action="store_true", help="the scaler skips every fifth update")
    parser.add_argument("--autocast", action="store_true")
    parser.add_argument("--clip", action="store_true")
    parser.add_argument("--live-only", action="store_true", help="use a different update during warm-up")
    parser.add_argument("--closure", action="store_true", help="the optimizer computes the gradients itself")
    parser.add_argument(
        "--protect",
        default="wrapped",
        choices=["wrapped", "bare", "optimizer"],
        help="register the wrapped model, the inner module, or neither",
    )
    parser.add_argument(
        "--recompute",
        action="store_true",
        help="use activation checkpointing, so that a failed step aborts during recomputation",
    )
    parser.add_argument(
        "--two-optimizers", action="store_true", help="step a second optimizer for the head in the same block"
    )
    parser.add_argument("--frozen-mb", type=int, default=0, help="extra state that needs no computation")
    parser.add_argument("--sparse", action="store_true", help="an embedding with a third optimizer")
    parser.add_argument("--static", action="store_true", help="DDP with static_graph=True")
    parser.add_argument("--counters", action="store_true")
    parser.add_argument("--in-place", type=int, help="modify batches in place from this step on")
    parser.add_argument("--gc-freeze", action="store_true", help="call gc.freeze() after the setup")
    parser.add_argument("--no-loader", action="store_true")
    parser.add_argument("--step-s", type=float, default=0.0)
    parser.add_argument(
        "--slow", nargs="+", default=[], help="slots or ranks with 15%% longer steps: slot1, rank2"
    )
    parser.add_argument(
        "--save-s", type=float, default=0.0, help="seconds that rank 0 spends saving before step 80"
    )
    parser.add_argument("--permit", type=Path, help="pause before the step number in this file")
    arguments = parser.parse_args()

    torch.set_num_threads(1)
    if "TEST_LOG_HEAP_SCANS" in os.environ:
        sys.addaudithook(log_heap_scan)
    run = keepstep.init(symmetric=arguments.symmetric)
    torch.manual_seed(7)
    net = Net(arguments.width, arguments.depth, arguments.norm, arguments.sparse)
    net.recomputed = arguments.recompute
    if arguments.frozen_mb:
        net.frozen = nn.Parameter(torch.ones(arguments.frozen_mb * 250_000), requires_grad=False)
    pipeline = Pipeline(net, run.world_size) if arguments.parallel == "pp" else None
    model = (
        pipeline.module
        if pipeline
        else wrap(net, arguments.parallel, net.blocks, run.world_size, static=arguments.static)
    )
    shared = arguments.parallel in ("tp", "pp")
    torch.manual_seed(100 + run.rank // (2 if shared else 1))  # two ranks share samples
    parts = [net.blocks, net.head] if arguments.two_optimizers else [model]
    fused = arguments.parallel == "hsdp"  # the unfused loop over sharded tensors takes a third of a step
    optimizer, *others = (torch.optim.AdamW(part.parameters(), lr=1e-3, fused=fused) for part in parts)
    if net.table is not None:
        others.append(torch.optim.SparseAdam(net.table.parameters()))
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=100)
    seen: dict[str, list[tuple[int, int]]] = {"indices": []}
    history: list[int] = []
    kinds = {"red", "green", "blue", "white", "black", "grey"}  # a replacement must iterate in the same order
    totals = {"batches": 0, "history": history, "kinds": kinds}
    counted = torch.zeros(1)
    protected = {"optimizer": optimizer, "scheduler": scheduler}
    if arguments.protect != "optimizer":
        protected["model"] = net if arguments.protect == "bare" else model
    protected |= {f"optimizer {number}": other for number, other in enumerate(others, 2)}
    scaler = torch.amp.GradScaler("cpu", enabled=True, init_scale=256.0) if arguments.scaler else None
    if scaler is not None:
        protected["scaler"] = scaler
    if arguments.counters:
        run.protect(**protected, totals=totals, counted=counted, per_rank={"seen": seen})
    else:
        run.protect(**protected)
    if arguments.no_loader:
        steps = run.steps(until=arguments.until)
    else:
        data = Samples(arguments.samples, arguments.width, arguments.augment)
        sampler = DistributedSampler(data, num_replicas=run.world_size, rank=run.rank, shuffle=True)
        loader = DataLoader(data, arguments.batch, sampler=sampler, num_workers=arguments.workers)
        steps = run.steps(loader, epochs=arguments.epochs, until=arguments.until)
    if arguments.gc_freeze:
        gc.freeze()

    def compute(samples: torch.Tensor, number: int, last: bool) -> torch.Tensor:
        """Run forward and backward. The last micro-batch also prepares the gradients for the update."""
        if pipeline is not None:
            loss = pipeline.compute(samples)
            run.report(loss=loss.item())
            return loss
        quiet: contextlib.AbstractContextManager[None] = contextlib.nullcontext()
        if arguments.parallel == "ddp" and not last:
            quiet = model.no_sync()
        if arguments.parallel == "hsdp":
            model.set_requires_gradient_sync(last)
        with quiet:
            with torch.autocast("cpu", torch.bfloat16, enabled=arguments.autocast):
                loss = model(samples).float().pow(2).mean()
            if scaler is not None:
                too_large = arguments.overflow and number % 5 == 4
                scaler.scale(loss * float("inf") if too_large else loss).backward()
            else:
                loss.backward()
        if last:
            if arguments.parallel == "plain":
                for parameter in model.parameters():
                    torch.distributed.all_reduce(parameter.grad)
            if arguments.clip:
                if scaler is not None:
                    scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            run.report(loss=loss.item())
        return loss

    for step in steps:
        if arguments.permit is not None and run.live:
            pause(arguments.permit, step.number)
        if arguments.save_s and step.number == 80:
            with step.aside():
                if run.rank == 0 and run.live:
                    time.sleep(arguments.save_s)
        if arguments.aside and step.micro == 0 and step.number % 5 == 4:
            with step.aside():
                probe = torch.full((1,), float(step.number))
                torch.distributed.all_reduce(probe)
                if arguments.parallel == "hsdp":
                    model(torch.zeros(2, arguments.width))
        with step as batch:
            if batch is None:
                samples = torch.randn(arguments.batch, arguments.width)
            else:
                samples, indices = batch
                if arguments.in_place is not None and step.number >= arguments.in_place:
                    samples.mul_(1.5)
                if arguments.counters:
                    seen["indices"] = seen["indices"] + [(sampler.epoch, index) for index in indices.tolist()]
                    totals["batches"] += 1
                    history.append(step.number)
                    counted += 1
                    samples = samples * (1 + list(kinds).index("red") / 10)
            last = step.micro + 1 == arguments.accumulate
            gradients = partial(compute, samples, step.number, last)
            if not arguments.closure:
                gradients()
            if last:
                if scaler is not None:
                    scaler.step(optimizer)
                    scaler.update()
                else:
                    optimizer.step(gradients if arguments.closure else None)
                for other in others:
                    other.step()
                if arguments.live_only and run.live:
                    with torch.no_grad():
                        net.head.weight.mul_(0.99)
                scheduler.step()
                for one in (optimizer, *others):
                    one.zero_grad()
            if arguments.step_s:
                slow = {f"slot{os.environ.get('KEEPSTEP_SLOT')}", f"rank{run.rank}"} & {*arguments.slow}
                time.sleep(arguments.step_s * (1.15 if slow else 1))
    if arguments.counters and run.live:
        assert totals["batches"] == counted == len(totals["history"]), (totals, counted)
        print(f"rank {run.rank} totals {totals['batches']} seen {sorted(seen['indices'])}", flush=True)
    if run.rank == 0:
        print("finished", flush=True)
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
