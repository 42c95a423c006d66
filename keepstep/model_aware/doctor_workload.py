"""The training script of `keepstep doctor --gpu`: an MLP with dropout under DDP.

Without --steps it trains slowly until it is stopped, and a file `kill-RANK` or `hang-RANK` in the run directory
triggers that fault. With --steps it runs that many of the same steps, then writes the cost of a bare step to `result.json`.
With --transparent it only runs the bare steps, and without Keepstep's API.
"""

from __future__ import annotations

import argparse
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


class Training:
    """The model and one step of it, in either mode."""

    def __init__(self, state_mb: int) -> None:
        width = self._width = math.isqrt(state_mb * 1_000_000 // (LAYERS * BYTES_PER_PARAMETER)) // 8 * 8
        torch.manual_seed(0)
        blocks = (nn.Sequential(nn.Linear(width, width), nn.ReLU(), nn.Dropout(0.1)) for _ in range(LAYERS))
        self.model = nn.parallel.DistributedDataParallel(nn.Sequential(*blocks).cuda())
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-4, fused=True)
        torch.manual_seed(1 + dist.get_rank())
        self._started_s = math.nan

    def loss(self) -> torch.Tensor:
        samples = torch.randn(min(self._width, MAX_BATCH), self._width, device="cuda")
        return nn.functional.mse_loss(self.model(samples), samples.abs())

    def update(self) -> None:
        self.optimizer.step()
        self.optimizer.zero_grad()

    def probes(self) -> list[torch.Tensor]:
        """Return tensors of several sizes, by which NCCL chooses its algorithm and protocol."""
        return [torch.randn(factor * self._width, device="cuda") for factor in (1, 64, self._width)]

    def start_measuring(self) -> None:
        torch.cuda.synchronize()
        torch.cuda.reset_peak_memory_stats()
        self._started_s = time.perf_counter()

    def finish(self, run_dir: Path) -> None:
        """Write the cost of a step, and a checksum of the weights."""
        torch.cuda.synchronize()
        step_s, peak_bytes = (
            (time.perf_counter() - self._started_s) / TIMED_STEPS,
            torch.cuda.max_memory_allocated(),
        )
        if dist.get_rank() == 0:
            result = {
                "step_s": step_s,
                "peak_bytes": peak_bytes,
                "weights": checksum(self.model.parameters()),
            }
            run_dir.mkdir(exist_ok=True)  # torchrun does not create it
            (run_dir / "result.json").write_text(json.dumps(result))
        dist.destroy_process_group()


def train_model_aware(run_dir: Path, state_mb: int, steps: int | None) -> None:
    run = keepstep.init(backend="auto")
    if run.device.type != "cuda":
        raise RuntimeError(
            f"PyTorch {torch.__version__} cannot use the GPUs: install a CUDA build that fits the driver"
        )
    training = Training(state_mb)
    probes = training.probes()
    run.protect(model=training.model, optimizer=training.optimizer)
    for step in run.steps(until=MAX_STEPS if steps is None else steps + WARM_UP_STEPS + TIMED_STEPS):
        if steps is not None and step.number == steps + WARM_UP_STEPS:
            training.start_measuring()
        with step:
            loss = training.loss()
            if steps is None and run.live:
                time.sleep(PAUSE_S)
                inject_requested_fault(run_dir, run.rank)
            loss.backward()
            if steps is None or step.number < steps:
                probe = checksum(map(all_reduced, probes))
                run.report(loss=loss.item(), weights=checksum(training.model.parameters()), probe=probe)
            training.update()
    training.finish(run_dir)


def train_unmodified(run_dir: Path, state_mb: int) -> None:
    """Run the steps that model-aware mode does with `--steps 0`."""
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    training = Training(state_mb)
    probes = training.probes()  # the other runs hold them too
    for step in range(WARM_UP_STEPS + TIMED_STEPS):
        if step == WARM_UP_STEPS:
            training.start_measuring()
        training.loss().backward()
        training.update()
    training.finish(run_dir)
    del probes


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("run_dir", type=Path)
    parser.add_argument("--state-mb", type=int, required=True)
    parser.add_argument("--steps", type=int)
    parser.add_argument("--transparent", action="store_true")
    options = parser.parse_args()
    if options.transparent:
        train_unmodified(options.run_dir, options.state_mb)
    else:
        train_model_aware(options.run_dir, options.state_mb, options.steps)
