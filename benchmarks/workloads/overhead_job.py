"""Workload of overhead.py: the same training loop under plain DDP or under Keepstep."""
# ruff: noqa: E402

from __future__ import annotations

import gc

gc.disable()  # garbage collection accounts for a third of PyTorch's import time

import argparse
import contextlib
import json
import mmap
import time
from collections.abc import Iterable
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

WAIT_S = 0.005  # frequent polling would slow the job that is training
WAIT_LIMIT_S = 900.0
INPUTS, OUTPUTS, BATCH = 64, 16, 32


class Turns:
    """Turn-taking through a shared file. Word 0 is the current turn, and word 1 + rank marks that rank done.

    Turn t belongs to job t % jobs. Each word has one writer.
    """

    def __init__(self, path: Path, job: int, jobs: int, rank: int) -> None:
        with path.open("r+b") as file:
            self._words = memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")
        self._next = job  # this job's next turn
        self._jobs = jobs
        self._word = 1 + rank

    def wait(self) -> None:
        """Wait for this job's next turn."""
        deadline = time.monotonic() + WAIT_LIMIT_S
        while self._words[0] < self._next:
            if time.monotonic() > deadline:
                raise TimeoutError("another job never finished its turn")
            time.sleep(WAIT_S)

    def done(self) -> None:
        """Mark this rank's turn as finished."""
        self._words[self._word] = self._next + 1
        self._next += self._jobs


def build(width: int, layers: int) -> nn.Sequential:
    """Return a multilayer perceptron with `layers` hidden layers."""
    sizes = [INPUTS, *[width] * layers, OUTPUTS]
    parts: list[nn.Module] = []
    for inputs, outputs in zip(sizes, sizes[1:], strict=False):  # noqa: RUF007
        parts += [nn.Linear(inputs, outputs), nn.Tanh()]
    return nn.Sequential(*parts[:-1])


def train(args: argparse.Namespace, turns: Turns, run: Any, rank: int) -> list[float]:
    """Train and return the duration of each step in seconds. `run` is None for plain DDP."""
    torch.manual_seed(0)
    models = [DistributedDataParallel(build(width, layers)) for width, layers, _ in args.model]
    optimizers = [torch.optim.AdamW(model.parameters(), lr=1e-3) for model in models]
    batches = torch.randn(16, BATCH, INPUTS, generator=torch.Generator().manual_seed(rank))
    turn = [which for which, (_, _, count) in enumerate(args.model) for _ in range(count)]
    total = args.turns * len(turn)
    steps: Iterable[AbstractContextManager[Any]]
    if run is None:
        steps = (contextlib.nullcontext() for _ in range(total))
    else:
        for number, (model, optimizer) in enumerate(zip(models, optimizers, strict=True)):
            run.protect(**{f"model{number}": model, f"optimizer{number}": optimizer})
        steps = run.steps(until=total)

    ends, begins = [], []
    for number, step in enumerate(steps):
        if number:
            ends.append(time.perf_counter())
        if number % len(turn) == 0:
            if number:
                turns.done()
            turns.wait()
        model, optimizer = models[turn[number % len(turn)]], optimizers[turn[number % len(turn)]]
        begins.append(time.perf_counter())
        with step:
            x = batches[number % len(batches)]
            loss = (model(x) - torch.sin(2 * x[:, :OUTPUTS])).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
    ends.append(time.perf_counter())
    turns.done()
    turns.wait()  # exit together: an exiting process would slow the job that is training
    return [end - begin for begin, end in zip(begins, ends, strict=True)]


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--keepstep", action="store_true")
    parser.add_argument("--turns-file", type=Path, required=True)
    parser.add_argument("--result", type=Path, required=True)
    for name in ("job", "jobs", "turns"):
        parser.add_argument(f"--{name}", type=int, required=True)
    parser.add_argument(
        "--model",
        type=int,
        nargs=3,
        action="append",
        metavar=("WIDTH", "LAYERS", "STEPS"),
        help="a model to train for STEPS steps in each turn",
    )
    args = parser.parse_args()
    gc.freeze()
    gc.enable()
    if args.keepstep:
        import keepstep

        run: Any = keepstep.init()
        rank = run.rank
        if not run.is_protected:
            raise SystemExit("--keepstep requires `keepstep run`")
    else:
        dist.init_process_group("gloo")
        run, rank = None, dist.get_rank()
    times = train(args, Turns(args.turns_file, args.job, args.jobs, rank), run, rank)
    if rank == 0:
        args.result.write_text(json.dumps(times))
    if run is None:
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
