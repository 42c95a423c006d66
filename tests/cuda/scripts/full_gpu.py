"""Trains with at most LIMIT_BYTES of GPU memory. Without that variable, it writes how much it has needed.

The gradients take about 8% of the peak, as those of a 1.5B model do on 80 GB. The rest stands for activations.
"""

import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.nn.functional import all_to_all_single

from tests.transparent.scripts.marks import mark

WIDTH, LAYERS, STEPS, ACTIVATION_BYTES = 1024, 12, 7, 440 << 20
layout, rank = sys.argv[1], int(os.environ["RANK"])


class Activations(torch.autograd.Function):
    @staticmethod
    def forward(context, x):
        context.save_for_backward(torch.empty(ACTIVATION_BYTES, dtype=torch.uint8, device=x.device))
        return x.clone()

    @staticmethod
    def backward(context, gradient):
        mark("backward")
        return gradient


class Experts(nn.Linear):
    """One expert per rank. The tokens' values decide how many go to each."""

    def forward(self, tokens):
        choice = (tokens[:, 0] > tokens[:, 1]).long()
        counts = torch.bincount(choice, minlength=2)
        dist.all_to_all_single(incoming := torch.empty_like(counts), counts)
        sent, received = counts.tolist(), incoming.tolist()
        own = all_to_all_single(
            tokens.new_empty(sum(received), WIDTH), tokens[choice.argsort()], received, sent
        )
        return all_to_all_single(torch.empty_like(tokens), super().forward(own), sent, received)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(
            *((Experts if layout == "experts" else nn.Linear)(WIDTH, WIDTH) for _ in range(LAYERS))
        )

    def forward(self, x, labels):
        return {"loss": (Activations.apply(self.layers(x)) - labels).square().mean()}


def train_with_trainer(model):
    import transformers

    arguments = transformers.TrainingArguments(
        "run",
        per_device_train_batch_size=2,
        max_steps=STEPS,
        save_strategy="no",
        report_to="none",
        optim="sgd",
    )
    data = [{"x": x, "labels": x.sin()} for x in torch.randn(64, WIDTH)]
    transformers.Trainer(model, arguments, train_dataset=data).train()


def train(model):
    dist.init_process_group("nccl")
    if layout == "fsdp":
        for module in (*model.layers, model):
            fully_shard(module)
    elif layout == "bucket-views":
        model = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=4, gradient_as_bucket_view=True)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    torch.manual_seed(1 + rank)
    for _ in range(STEPS):
        for _ in range(2 if layout == "bucket-views" else 1):
            model(x := torch.randn(16, WIDTH, device="cuda"), x.sin())["loss"].backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.01)
        mark("clipped")
        optimizer.step()
        optimizer.zero_grad()


torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
if limit_bytes := int(os.environ.get("LIMIT_BYTES", 0)):
    torch.cuda.set_per_process_memory_fraction(limit_bytes / torch.cuda.mem_get_info()[1])
torch.manual_seed(rank if layout == "experts" else 0)
(train_with_trainer if layout == "trainer" else train)(Model().cuda())
Path(f"needed-{rank}").write_text(str(torch.cuda.max_memory_reserved()))
dist.destroy_process_group()
