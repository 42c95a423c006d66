"""The plain script with torch.distributed.checkpoint. torchrun restarts it from the newest checkpoint."""

from datetime import timedelta

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
import torch.nn.functional as F  # noqa: N812 - the conventional alias
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.nn.parallel import DistributedDataParallel

from benchmarks.comparison.shared import FOLDER, GPT, SAVE_EVERY, SEED, STEPS, TIMEOUT_S, StepLog, Text


def main() -> None:
    text, log = Text(), StepLog()
    dist.init_process_group("gloo", timeout=timedelta(seconds=TIMEOUT_S))
    rank = dist.get_rank()
    torch.manual_seed(SEED)
    model = DistributedDataParallel(GPT())
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, fused=True)
    first = max((int(path.parent.name) for path in FOLDER.glob("checkpoints/*/.metadata")), default=0)
    if first:
        weights, moments = get_state_dict(model, optimizer)
        dcp.load({"model": weights, "optimizer": moments}, checkpoint_id=FOLDER / f"checkpoints/{first}")
        set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=moments)
    for step in range(first, STEPS):
        log.begin()
        x, y = text.batch(step, rank)
        loss = F.cross_entropy(model(x).flatten(0, 1), y.flatten())
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        log.end(step, rank, loss)
        if (step + 1) % SAVE_EVERY == 0:
            weights, moments = get_state_dict(model, optimizer)
            dcp.save(
                {"model": weights, "optimizer": moments}, checkpoint_id=FOLDER / f"checkpoints/{step + 1}"
            )


if __name__ == "__main__":
    torch.set_num_threads(1)
    main()
