"""nanoGPT's shape: a module-level loop with a prefetched batch, accumulation, and evaluation on rank 0."""

import math
import os
import time

import numpy as np
import torch
import torch.distributed as dist
from marks import mark
from torch import nn

STEPS, BLOCK, MICRO_BATCHES = 48, 16, 2

dist.init_process_group("gloo")
rank = int(os.environ["RANK"])
master_process = rank == 0
torch.manual_seed(1337 + rank)
data = (np.arange(200_000) ** 2 % 251).astype(np.uint16)


def get_batch():
    starts = torch.randint(len(data) - BLOCK - 1, (4,))
    rows = torch.stack([torch.from_numpy(data[i : i + BLOCK + 1].astype(np.int64)) for i in starts])
    return rows[:, :-1], rows[:, 1:]


class GPT(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.head = nn.Embedding(256, 32), nn.Linear(32, 256, bias=False)
        self.blocks = nn.Sequential(
            *[nn.TransformerEncoderLayer(32, 2, 64, batch_first=True) for _ in range(2)]
        )
        self.embed.weight = self.head.weight

    def forward(self, x, y):
        logits = self.head(self.blocks(self.embed(x)))
        return logits, nn.functional.cross_entropy(logits.flatten(0, 1), y.flatten())


@torch.no_grad()
def estimate_loss():
    raw_model.eval()
    losses = torch.zeros(3)
    for k in range(3):
        losses[k] = raw_model(*get_batch())[1]
        mark("evaluation")
    raw_model.train()
    return {"val": losses.mean()}


raw_model = GPT()
optimizer = torch.optim.AdamW(raw_model.parameters())
model = nn.parallel.DistributedDataParallel(raw_model, bucket_cap_mb=0.03)
log = open(f"log{rank}.txt", "w")  # noqa: SIM115
X, Y = get_batch()
iter_num, best, running, t0 = 0, 1e9, None, time.time()
while True:
    for group in optimizer.param_groups:
        group["lr"] = 3e-3 * (1 + math.cos(iter_num / 20))
    if iter_num % 7 == 0 and master_process:
        losses = estimate_loss()
        if losses["val"] < best:
            best = losses["val"]
            checkpoint = {"model": raw_model.state_dict(), "optimizer": optimizer.state_dict()}
            with open("best.pt", "wb") as file:
                mark("saving")
                torch.save([*checkpoint["model"].values(), iter_num, best], file)
    for micro in range(MICRO_BATCHES):
        model.require_backward_grad_sync = micro == MICRO_BATCHES - 1
        logits, loss = model(X, Y)
        X, Y = get_batch()
        (loss / MICRO_BATCHES).backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad(set_to_none=True)
    mean = loss.detach().clone()
    dist.all_reduce(mean)
    running = mean.item() if running is None else 0.9 * running + 0.1 * mean.item()
    dt, t0 = time.time() - t0, time.time()
    print(iter_num, loss.item(), running, float(best), file=log)
    iter_num += 1
    if iter_num >= STEPS:
        break
mark("after the loop")
print("done", torch.rand(1).item(), file=log)
log.close()
dist.destroy_process_group()
