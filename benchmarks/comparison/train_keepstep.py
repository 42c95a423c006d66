"""The plain script with Keepstep in model-aware mode. `symmetric` makes its spare hot."""

import torch
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch.nn.parallel import DistributedDataParallel

import keepstep
from benchmarks.comparison.shared import GPT, SEED, STEPS, StepLog, Text


def main() -> None:
    text, log = Text(), StepLog()
    run = keepstep.init(symmetric=True)
    torch.manual_seed(SEED)
    model = DistributedDataParallel(GPT())
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, fused=True)
    run.protect(model=model, optimizer=optimizer)
    for step in run.steps(until=STEPS):
        with step:
            log.begin()
            x, y = text.batch(step.number, run.rank)
            loss = F.cross_entropy(model(x).flatten(0, 1), y.flatten())
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            log.end(step.number, run.rank, loss, counts=run.live)


if __name__ == "__main__":
    torch.set_num_threads(1)
    main()
