"""The training script of `keepstep doctor --gpu`: an MLP with dropout under DDP.

Without --steps it trains slowly until it is stopped, and a file `kill-RANK` or `hang-RANK` in the run directory
triggers that fault. With --steps it runs that many of the same steps, then writes the time of a bare step to `step-time`.
"""

from __future__ import annotations

import argparse
import math
import os
import signal
import time
from collections.abc import Iterable
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import keepstep

LAYERS = 4
BYTES_PER_PARAMETER = 12  # float32 weight and two AdamW moments
MAX_BATCH = 4096
WARM_UP_STEPS, TIMED_STEPS = 12, 40  # DDP synchronizes in its first ten steps
PAUSE_S = 0.25
MAX_STEPS = 10_000  # frees the GPUs eventually if `doctor` itself is killed
FAULTS = {"kill": signal.SIGKILL, "hang": signal.SIGSTOP}
FAULT_DELAY_S = 1.0


def checksum(tensors: Iterable[torch.Tensor]) -> float:
    """Return a position-dependent sum of the bits of float32 tensors, small enough to be an exact float."""
    total = 0
    for tensor in tensors:
        bits = tensor.detach().flatten().view(torch.int32)
        total += int((torch.arange(1, 2 * len(bits), 2, device=bits.device) * bits).sum())
    return float(total % 2**52)


def all_reduced(tensor: torch.Tensor) -> torch.Tensor:
    result = tensor.clone()
    dist.all_reduce(result)
    return result


def inject_requested_fault(run_dir: Path, rank: int) -> None:
    """Fail after a delay, so that the other ranks are blocked in their next collective."""
    for name, number in FAULTS.items():
        if (request := run_dir / f"{name}-{rank}").exists():
            request.unlink()
            time.sleep(FAULT_DELAY_S)
            os.kill(os.getpid(), number)


def train(run_dir: Path, state_mb: int, steps: int | None) -> None:
    run = keepstep.init(backend="auto")
    if run.device.type != "cuda":
        raise RuntimeError(
            f"PyTorch {torch.__version__} cannot use the GPUs: install a CUDA build that fits the driver"
        )
    width = math.isqrt(state_mb * 1_000_000 // (LAYERS * BYTES_PER_PARAMETER)) // 8 * 8
    torch.manual_seed(0)
    blocks = (nn.Sequential(nn.Linear(width, width), nn.ReLU(), nn.Dropout(0.1)) for _ in range(LAYERS))
    model = nn.parallel.DistributedDataParallel(nn.Sequential(*blocks).to(run.device))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    torch.manual_seed(1 + run.rank)
    # NCCL chooses its algorithm and protocol by message size.
    probes = [torch.randn(length, device=run.device) for length in (width, 64 * width, width * width)]
    run.protect(model=model, optimizer=optimizer)

    started_s = math.nan
    for step in run.steps(until=MAX_STEPS if steps is None else steps + WARM_UP_STEPS + TIMED_STEPS):
        if steps is not None and step.number == steps + WARM_UP_STEPS:
            torch.cuda.synchronize()
            started_s = time.perf_counter()
        with step:
            samples = torch.randn(min(width, MAX_BATCH), width, device=run.device)
            loss = nn.functional.mse_loss(model(samples), samples.abs())
            if steps is None and run.live:
                time.sleep(PAUSE_S)
                inject_requested_fault(run_dir, run.rank)
            loss.backward()
            if steps is None or step.number < steps:
                probe = checksum(map(all_reduced, probes))
                run.report(loss=loss.item(), weights=checksum(model.parameters()), probe=probe)
            optimizer.step()
            optimizer.zero_grad()
    torch.cuda.synchronize()
    if run.rank == 0:
        run_dir.mkdir(exist_ok=True)  # torchrun does not create it
        (run_dir / "step-time").write_text(str((time.perf_counter() - started_s) / TIMED_STEPS))
    dist.destroy_process_group()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("run_dir", type=Path)
    parser.add_argument("--state-mb", type=int, required=True)
    parser.add_argument("--steps", type=int)
    train(**vars(parser.parse_args()))
