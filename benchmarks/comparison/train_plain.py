"""The baseline script of the comparison: standard DDP without fault tolerance."""

import torch
import torch.distributed as dist
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch.nn.parallel import DistributedDataParallel

from benchmarks.comparison.shared import GPT, SEED, STEPS, StepLog, Text


def main() -> None:
    text, log = Text(), StepLog()
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(SEED)
    model = DistributedDataParallel(GPT())
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, fused=True)
    for step in range(STEPS):
        log.begin()
        x, y = text.batch(step, rank)
        loss = F.cross_entropy(model(x).flatten(0, 1), y.flatten())
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        log.end(step, rank, loss)


if __name__ == "__main__":
    torch.set_num_threads(1)
    main()
