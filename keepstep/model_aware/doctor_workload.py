"""The training script of `keepstep doctor --gpu`: an MLP with dropout. Each rank writes its results as JSON files.

With --layouts it is an unmodified script, which times its steps before and after --kill-step. The layout `graph`
is HSDP with forward and backward in a CUDA graph.

Otherwise it is a model-aware script with DDP. Without --steps it trains slowly until it is stopped, and a file `kill-RANK` or
`hang-RANK` among the results triggers that fault. With --steps it runs that many of the same steps, and then times bare ones.
"""

from __future__ import annotations

import argparse
import dataclasses
import gc
import itertools
import json
import math
import os
import signal
import time
from collections.abc import Iterable
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

import keepstep
from keepstep.transparent.recapture import GraphWrappers
from keepstep.worker.process import counters

LAYERS = 4
BYTES_PER_PARAMETER = 12  # float32 weight and two AdamW moments
MAX_BATCH = 4096
PAUSE_S = 0.25
MAX_STEPS = 10_000  # frees the GPUs eventually if `doctor` itself is killed
FAULTS = {"kill": signal.SIGKILL, "hang": signal.SIGSTOP}
FAULT_DELAY_S = 1.0
DIRECT_ELEMENTS = 1 << 19  # 2 MiB, which is more than the collective log copies
SMALL_ELEMENTS = 256
QUEUED_COLLECTIVES = 10
TRANSFERS = 200  # of one layer's size, about a tenth of a second over NVLink
EAGER_STEPS = 2
GRAPH_WRAPPERS = GraphWrappers(countdown="eager_steps")


def local_part(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


def checksum(tensors: Iterable[torch.Tensor]) -> float:
    """Return a position-dependent sum of the bits of float32 tensors, small enough to be an exact float."""
    total = 0
    for tensor in tensors:
        bits = local_part(tensor).detach().flatten().view(torch.int32)
        total += int((torch.arange(1, 2 * len(bits) + 1, 2, device=bits.device) * bits).sum())
    return float(total % 2**52)


def all_reduced(tensor: torch.Tensor) -> torch.Tensor:
    result = tensor.clone()
    dist.all_reduce(result)
    return result


def inject_requested_fault(results: Path, rank: int) -> None:
    """Fail after a delay, so that the other ranks are blocked in their next collective."""
    for name, number in FAULTS.items():
        request = results / f"{name}-{rank}"
        if request in results.iterdir():  # NFS would remember that the name was missing
            request.unlink()
            torch.cuda.synchronize()  # so that this rank takes part in no transfer
            time.sleep(FAULT_DELAY_S)
            os.kill(os.getpid(), number)


def write_result(results: Path, name: str, **values: object) -> None:
    draft = results / f"{name}.{dist.get_rank()}.draft"
    draft.write_text(json.dumps(values))
    draft.rename(draft.with_suffix(".json"))


def width_for(state_mb: int) -> int:
    return math.isqrt(state_mb * 1_000_000 // (LAYERS * BYTES_PER_PARAMETER)) // 8 * 8


def mlp(width: int) -> nn.Sequential:
    blocks = (nn.Sequential(nn.Linear(width, width), nn.ReLU(), nn.Dropout(0.1)) for _ in range(LAYERS))
    return nn.Sequential(*blocks)


def parallelized(model: nn.Sequential, layout: str) -> nn.Module:
    if layout == "ddp":
        return nn.parallel.DistributedDataParallel(model)
    ranks = dist.get_world_size()
    if layout == "fsdp":
        mesh = init_device_mesh("cuda", (ranks,))
    else:
        replicas = ranks if ranks % 2 else 2
        mesh = init_device_mesh("cuda", (replicas, ranks // replicas), mesh_dim_names=("replicate", "shard"))
    for module in (*model, model):
        fully_shard(module, mesh=mesh)
    return model


class SmallCollectives:
    """Small all-reduces with known sums, as many in each step as tensor parallelism issues."""

    def __init__(self) -> None:
        self.count = 0
        self.wrong = 0
        self.total_s = 0.0

    def run(self, count: int) -> None:
        ranks = dist.get_world_size()
        terms = torch.arange(count * SMALL_ELEMENTS, device="cuda") + self.count
        sums = terms + dist.get_rank()
        parts = sums.split(SMALL_ELEMENTS)
        torch.cuda.synchronize()
        started_s = time.perf_counter()
        for first in range(0, len(parts), QUEUED_COLLECTIVES):
            for part in parts[first : first + QUEUED_COLLECTIVES]:
                dist.all_reduce(part)
            torch.cuda.synchronize()
        self.total_s += time.perf_counter() - started_s
        self.count += len(parts)
        self.wrong += int((sums != ranks * terms + sum(range(ranks))).sum())


def on_any_rank(condition: bool) -> bool:
    return bool(all_reduced(torch.tensor([float(condition)], device="cuda")).item())


class Training:
    """The model and one step of it, in either mode."""

    def __init__(self, state_mb: int, layout: str = "ddp") -> None:
        self._width = width_for(state_mb)
        torch.manual_seed(0)
        self.model = parallelized(mlp(self._width).cuda(), layout)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-4, fused=True)
        torch.manual_seed(1 + dist.get_rank())
        self._started_s = math.nan

    def loss(self) -> torch.Tensor:
        samples = torch.randn(min(self._width, MAX_BATCH), self._width, device="cuda")
        return nn.functional.mse_loss(self.model(samples), samples.abs())

    def backward(self) -> torch.Tensor:
        """Run forward and backward, and return the loss."""
        loss = self.loss()
        loss.backward()
        return loss.detach()

    def update(self) -> None:
        self.optimizer.step()
        self.optimizer.zero_grad()

    def probes(self) -> list[torch.Tensor]:
        """Return tensors of several sizes, by which NCCL chooses its algorithm and protocol."""
        return [torch.randn(factor * self._width, device="cuda") for factor in (1, 64, self._width)]

    def start_transfers(self) -> list[dist.Work]:
        """Queue a series of all-reduces, and return once all GPUs have begun it. The caller waits for the rest."""
        zeros = torch.zeros(max(DIRECT_ELEMENTS, self._width**2), device="cuda")
        on_any_rank(False)
        first, *others = (dist.all_reduce(zeros, async_op=True) for _ in range(TRANSFERS))
        first.wait()
        torch.cuda.current_stream().synchronize()
        return others

    def start_measuring(self) -> None:
        torch.cuda.synchronize()
        torch.cuda.reset_peak_memory_stats()
        counters.COUNTERS.start_interval()
        self._started_s = time.perf_counter()

    def finish_measuring(self, results: Path, name: str, steps: int) -> None:
        """Write the cost of a step, and a checksum of the weights."""
        torch.cuda.synchronize()
        step_s = (time.perf_counter() - self._started_s) / steps
        # PyTorch keeps the memory that it has freed, so the driver still sees the peak.
        free_bytes, total_bytes = torch.cuda.mem_get_info()
        weight = next(self.model.parameters())
        write_result(
            results,
            name,
            steps=steps,
            step_s=step_s,
            counters=dataclasses.asdict(counters.COUNTERS),
            gradient_bytes=sum(local_part(parameter).nbytes for parameter in self.model.parameters()),
            peak_bytes=torch.cuda.max_memory_allocated(),
            driver_bytes=total_bytes - free_bytes,
            free_bytes=free_bytes,
            weights=checksum(self.model.parameters()),
            shards=weight.device_mesh.shape[-1] if isinstance(weight, DTensor) else 1,
            variables={
                key: os.environ[key]
                for key in os.environ
                if key.startswith(("NCCL_", "TORCH_NCCL_", "CUDA_"))
            },
        )
        torch.cuda.empty_cache()  # so that the checksum's memory does not count in the next measurement


class GraphedTraining(Training):
    """Replays forward and backward from a CUDA graph, which Keepstep controls as it does torchtitan's."""

    graph = GRAPH_WRAPPERS.graph
    output = GRAPH_WRAPPERS.attribute()

    def __init__(self, state_mb: int) -> None:
        super().__init__(state_mb, "hsdp")
        self.eager_steps = EAGER_STEPS
        self._stream = torch.cuda.Stream()

    def backward(self) -> torch.Tensor:
        loss: torch.Tensor = GRAPH_WRAPPERS.call(GraphedTraining._run, self)
        return loss

    def _run(self) -> object:
        if self.eager_steps:
            self.eager_steps -= 1
            torch.cuda.synchronize()
            with torch.cuda.stream(self._stream):
                loss = super().backward()
            torch.cuda.synchronize()
            return loss
        if self.graph is None:
            self.graph = torch.cuda.CUDAGraph()
            with torch.cuda.graph(self.graph, stream=self._stream, capture_error_mode="thread_local"):
                self.output = super().backward()
        self.graph.replay()
        return self.output

    def update(self) -> None:
        self.optimizer.step()
        self.optimizer.zero_grad(set_to_none=False)  # the graph adds to these

    def start_measuring(self) -> None:
        if self.graph is None:
            raise RuntimeError("no CUDA graph was captured before the timed steps")
        super().start_measuring()


def train_model_aware(options: argparse.Namespace) -> None:
    results = options.results
    steps = options.steps
    run = keepstep.init(backend="auto")
    training = Training(options.state_mb)
    probes = training.probes()
    run.protect(model=training.model, optimizer=training.optimizer)
    for step in run.steps(
        until=MAX_STEPS if steps is None else steps + options.warm_up_steps + options.timed_steps
    ):
        if steps is not None and step.number == steps + options.warm_up_steps:
            training.start_measuring()
        with step:
            loss = training.loss()
            if steps is None and run.live:
                time.sleep(PAUSE_S)
                inject_requested_fault(results, run.rank)
            loss.backward()
            if steps is None or step.number < steps:
                probe = checksum(map(all_reduced, probes))
                run.report(
                    loss=loss.item(),
                    weights=checksum(training.model.parameters()),
                    probe=probe,
                    fell_back=float(counters.COUNTERS.has_transfer_fallen_back),
                )
            training.update()
    training.finish_measuring(results, "ddp", options.timed_steps)


def train_unmodified(options: argparse.Namespace, layout: str) -> None:
    """Time the steps before and after the kill. With FSDP2, then add small collectives to the steps for a while."""
    results = options.results
    kill_step = options.kill_step
    collectives_s = options.collectives_s if layout == "fsdp" else 0.0
    training = GraphedTraining(options.state_mb) if layout == "graph" else Training(options.state_mb, layout)
    probes = training.probes()  # model-aware mode holds them too
    collectives = SmallCollectives()
    end_step = kill_step + options.warm_up_steps + options.timed_steps
    measurements = {options.warm_up_steps + options.timed_steps: "before", end_step: "after"}
    until_s = math.inf
    for step in itertools.count():
        if step + options.timed_steps in measurements:
            training.start_measuring()
        if step in measurements:
            training.finish_measuring(results, f"{layout}-{measurements[step]}", options.timed_steps)
        if step >= end_step:
            if not collectives_s or on_any_rank(time.monotonic() > until_s):
                break
            until_s = min(until_s, time.monotonic() + collectives_s)
            collectives.run(options.collectives_per_step)
        if step == kill_step and layout in ("fsdp", "hsdp"):
            # After a direct collective all survivors restart in place, however small the model is.
            all_reduced(torch.ones(DIRECT_ELEMENTS, device="cuda")).sum().item()
        backward = training.backward if layout == "graph" else training.loss().backward
        transfers = training.start_transfers() if step == kill_step and options.kills_in_transfer else []
        if (
            step == kill_step
            and not options.kills_in_transfer
            and dist.get_rank() == dist.get_world_size() - 1
        ):
            time.sleep(FAULT_DELAY_S)  # the other GPUs then wait for this rank when it is killed
        backward()
        while transfers:
            transfers.pop().wait()
        training.update()
    if collectives_s:
        write_result(results, "collectives", **vars(collectives))
    del probes


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("results", type=Path)
    for flag in ("--state-mb", "--warm-up-steps", "--timed-steps", "--kill-step", "--collectives-per-step"):
        parser.add_argument(flag, type=int, required=True)
    parser.add_argument("--kills-in-transfer", action="store_true")
    parser.add_argument("--steps", type=int)
    parser.add_argument("--layouts", nargs="+", choices=("ddp", "fsdp", "hsdp", "graph"))
    parser.add_argument("--collectives-s", type=float, default=0.0, help="for the layout fsdp")
    options = parser.parse_args()
    if options.layouts:
        device = int(os.environ["LOCAL_RANK"])
        if not torch.cuda.is_available():
            raise RuntimeError(
                f"PyTorch {torch.__version__} cannot use the GPUs: install a CUDA build that fits the driver"
            )
        torch.cuda.set_device(device)
        dist.init_process_group("nccl")
        on_any_rank(False)  # so that each layout's memory includes the default group's communicator
        for layout in options.layouts:
            train_unmodified(options, layout)
            gc.collect()
            torch.cuda.empty_cache()
    else:
        train_model_aware(options)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
