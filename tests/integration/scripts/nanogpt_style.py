"""A language model trained in the style of nanoGPT, with optimizer step hooks."""

import math

import torch
import torch.distributed as dist
import torch.nn.functional as F  # noqa: N812
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import keepstep

VOCABULARY, CONTEXT, WIDTH, MICRO_STEPS, STEPS = 32, 8, 16, 3, 16


class LanguageModel(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, WIDTH)
        self.block = nn.TransformerEncoderLayer(WIDTH, 2, 32, dropout=0.1, batch_first=True)
        self.head = nn.Linear(WIDTH, VOCABULARY)
        self.head.weight = self.embedding.weight
        self.register_buffer("load", torch.zeros(VOCABULARY))
        self.register_buffer("balance", torch.zeros(VOCABULARY))

    def forward(self, tokens):
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)
        logits = self.head(self.block(self.embedding(tokens[:, :-1]), mask)).flatten(0, 1) + self.balance
        if self.training:
            self.load += logits.argmax(1).bincount(minlength=VOCABULARY)
        return F.cross_entropy(logits, tokens[:, 1:].flatten())


def get_batch():
    return (torch.randint(VOCABULARY, (4, 1)) + torch.arange(CONTEXT + 1)) % VOCABULARY


def rebalance(*_):
    dist.all_reduce(net.load)
    net.balance += 0.01 * (net.load.mean() - net.load).sign()
    net.load.zero_()


run = keepstep.init(backend="auto")
torch.manual_seed(7 + run.rank)
net = LanguageModel()
optimizer = torch.optim.AdamW(net.parameters(), fused=True)
optimizer.register_step_pre_hook(rebalance)
scaler = torch.amp.GradScaler("cpu", enabled=False)
model = DistributedDataParallel(net, broadcast_buffers=False)
own = {"batch": get_batch(), "best": math.inf}
run.protect(model=model, optimizer=optimizer, scaler=scaler, per_rank={"own": own})

for step in run.steps(until=1000):
    if step.number == STEPS:
        break
    for group in optimizer.param_groups:
        group["lr"] = 0.01 * math.cos(step.number / STEPS)
    with step.aside():
        if step.number % 5 == 0 and run.rank == 0:
            model.eval()
            with torch.no_grad():
                own["best"] = min(own["best"], model(get_batch()).item())
            model.train()
    with step:
        for micro in range(MICRO_STEPS):
            model.require_backward_grad_sync = micro == MICRO_STEPS - 1
            loss = model(own["batch"]) / MICRO_STEPS
            own["batch"] = get_batch()
            scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        run.report(loss=loss.item(), best=min(own["best"], 1e9), protected=int(run.is_protected))
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad(set_to_none=True)

dist.barrier()
dist.destroy_process_group()
