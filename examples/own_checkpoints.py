"""Save and resume checkpoints in the script itself, for a file format of your own. See checkpoints.py first.

keepstep run --nproc-per-node 2 --spares 1 examples/own_checkpoints.py

Run it again with more --steps, or after killing the whole job, and it resumes from the last checkpoint.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F  # noqa: N812
from torch.nn.parallel import DistributedDataParallel

import keepstep


def newest(folder: Path) -> int:
    """Return the step count of the newest checkpoint, or 0 if there is none."""
    return max((int(path.stem) for path in folder.glob("*.pt")), default=0)


def batch_of(step: int, rank: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return a batch that depends only on the step and rank, so that it is the same after a restart."""
    generator = torch.Generator().manual_seed(1000 * step + rank)
    x = torch.randn(64, 32, generator=generator)
    return x, x.sin().sum(1, keepdim=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--folder", type=Path, default=Path("build/checkpoints"))
    parser.add_argument("--steps", type=int, default=1000)
    parser.add_argument("--every", type=int, default=100)
    args = parser.parse_args()
    run = keepstep.init(backend="auto")

    # A replacement worker starts later and may find a newer file. Keepstep replays this all-reduce, so it
    # gets the same result as the original workers.
    agreed = torch.tensor(newest(args.folder), device=run.device)
    dist.all_reduce(agreed, dist.ReduceOp.MIN)
    begun = int(agreed)

    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(32, 128), torch.nn.GELU(), torch.nn.Linear(128, 1)).to(
        run.device
    )
    model = DistributedDataParallel(net)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    if (file := args.folder / f"{begun}.pt").exists():
        saved = torch.load(file, map_location=run.device)
        net.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
    run.protect(model=model, optimizer=optimizer)

    def save(done: int) -> None:
        args.folder.mkdir(parents=True, exist_ok=True)
        draft = args.folder / f"{done}.draft"
        torch.save({"model": net.state_dict(), "optimizer": optimizer.state_dict()}, draft)
        draft.rename(args.folder / f"{done}.pt")  # atomic, so a crash leaves no partial checkpoint

    for step in run.steps(until=args.steps - begun):
        done = begun + step.number
        with step.aside():
            if done % args.every == 0 and step.number and run.rank == 0:
                save(done)
        with step:
            x, y = (tensor.to(run.device) for tensor in batch_of(done, run.rank))
            loss = F.mse_loss(model(x), y)
            loss.backward()
            run.report(loss=loss.item(), done=done)
            optimizer.step()
            optimizer.zero_grad()
    run.finish(lambda: save(args.steps))


if __name__ == "__main__":
    main()
