"""An unmodified script that counts what its steps cost on the CUDA stub. Rank 0 writes the counts to a JSON file.

The model has the 291 parameter tensors of a Llama with 32 layers, at about a thousandth of their size.
"""

from __future__ import annotations

import argparse
import gc
import json
import os
import statistics
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

from tests.cuda.stub import control, operators

WIDTH, HIDDEN, TOKENS = 128, 448, 4000
BUCKET_MIB = 0.5
WARM_UP_STEPS, COUNTED_STEPS = 12, 3  # DDP synchronizes in its first ten steps
LATENCY_MS = 40


class Layer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.scales = nn.ParameterList(torch.ones(WIDTH) for _ in range(2))
        self.mixing = nn.ModuleList(nn.Linear(WIDTH, size, bias=False) for size in (WIDTH, 32, 32, WIDTH))
        self.gate, self.up = (nn.Linear(WIDTH, HIDDEN, bias=False) for _ in range(2))
        self.down = nn.Linear(HIDDEN, WIDTH, bias=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        query, key, value = (linear(x * self.scales[0]) for linear in self.mixing[:3])
        x = x + self.mixing[3](query + (key + value).repeat(1, 4)) / 10
        scaled = x * self.scales[1]
        return x + self.down(self.gate(scaled).tanh() * self.up(scaled)) / 10


def build(layout: str, layers: int) -> nn.Module:
    parts = [nn.Embedding(TOKENS, WIDTH), *(Layer() for _ in range(layers)), nn.Linear(WIDTH, TOKENS)]
    model = nn.Sequential(*parts).cuda()
    if layout == "ddp":
        return nn.parallel.DistributedDataParallel(model, bucket_cap_mb=BUCKET_MIB)
    shape, names = ((2, 2), ("replicate", "shard")) if layout == "hsdp" else ((2,), ("shard",))
    mesh = dist.init_device_mesh("cuda", shape, mesh_dim_names=names)
    for module in (*parts, model):
        fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
    return model


def count_calls(function: Callable[[], object], *, enabled: bool) -> int:
    """Count this thread's calls of Python and C functions, without those that emulate kernels."""
    calls = depth = 0

    def profile(frame: Any, event: str, _: object) -> None:
        nonlocal calls, depth
        if frame.f_code.co_filename == operators.__file__:
            depth += (event == "call") - (event == "return")
        elif not depth and event in ("call", "c_call"):
            calls += 1

    sys.setprofile(profile if enabled else None)
    function()
    sys.setprofile(None)
    return calls


def count_blocking(train: Callable[[], object]) -> int:
    """Count the synchronous collectives after which their stream is idle, although each takes LATENCY_MS."""
    blocking: list[bool] = []
    names = ("all_gather_single", "reduce_scatter_single", "all_reduce")

    def counted(original: Callable[..., Any]) -> Callable[..., Any]:
        def collective(*args: Any, **kwargs: Any) -> Any:
            work = original(*args, **kwargs)
            blocking.append(work is None and torch.cuda.current_stream().query())
            return work

        return collective

    vars(dist).update({name: counted(getattr(dist, name)) for name in names})
    control.configure(collective_ms=LATENCY_MS)
    train()
    return sum(blocking)


def main(layout: str, layers: int, output: Path) -> None:
    gc.disable()
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    torch.manual_seed(0)
    model = build(layout, layers)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    torch.manual_seed(1 + dist.get_rank())

    def train(*, is_counted: bool = False) -> int:
        model(torch.randint(TOKENS, (8,), device="cuda")).float().square().mean().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1e-3)
        result = count_calls(optimizer.step, enabled=is_counted)
        optimizer.zero_grad()
        return result

    kernels, peaks, allocated, calls = [], [], [], []
    for step in range(WARM_UP_STEPS + COUNTED_STEPS):
        torch.cuda.reset_peak_memory_stats()
        before = control.totals()["kernels"]
        calls.append(train(is_counted=step >= WARM_UP_STEPS))
        kernels.append(control.totals()["kernels"] - before)
        peaks.append(torch.cuda.max_memory_allocated())
        allocated.append(torch.cuda.memory_allocated())
    counts = {
        "kernels": statistics.median(kernels[-COUNTED_STEPS:]),
        "peak_bytes": max(peaks[-COUNTED_STEPS:]),
        # The smaller of two steps, because a mirror's last copy may not have been sent yet.
        "growth_bytes": (min(allocated[-2:]) - min(allocated[-8:-6])) / 6,
        "calls": statistics.median(calls[-COUNTED_STEPS:]),
        "pinned_bytes": control.totals()["pinned_bytes"],
        "gradient_bytes": sum(getattr(one, "_local_tensor", one).nbytes for one in model.parameters()),
        "blocking": count_blocking(train),
    }
    if dist.get_rank() == 0:
        output.write_text(json.dumps(counts))
    dist.destroy_process_group()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("layout", choices=["ddp", "fsdp", "hsdp"])
    parser.add_argument("layers", type=int)
    parser.add_argument("output", type=Path)
    main(**vars(parser.parse_args()))
