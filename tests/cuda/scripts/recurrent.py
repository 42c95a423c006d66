"""Train stacked RNNs with cuDNN's dropout, as an unmodified script or, with --model-aware, with Keepstep's API."""

from __future__ import annotations

import argparse
import os
import sys
import zlib
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from tests.transparent.scripts.marks import mark

WIDTH = 4


class Tagger(nn.Module):
    def __init__(self, kind: str) -> None:
        super().__init__()
        self.encoder = getattr(nn, kind)(WIDTH, WIDTH, num_layers=2, dropout=0.5, batch_first=True)
        self.dropout = nn.Dropout(0.1)

    def forward(self, samples: torch.Tensor) -> torch.Tensor:
        return self.dropout(self.encoder(samples)[0]).square().mean()


class Langevin(torch.optim.Optimizer):
    """Draws from the GPU's generator in each update."""

    def __init__(self, parameters) -> None:
        super().__init__(parameters, {"lr": 0.1})

    @torch.no_grad()
    def step(self) -> None:
        for group in self.param_groups:
            for parameter in group["params"]:
                parameter.sub_(parameter.grad + 0.01 * torch.randn_like(parameter), alpha=group["lr"])


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--kind", default="LSTM", choices=["LSTM", "GRU", "RNN"])
parser.add_argument("--steps", type=int, default=12)
parser.add_argument(
    "--seed-in", type=int, nargs="*", default=[], help="seed anew before these steps' updates"
)
parser.add_argument("--noisy", action="store_true", help="use an optimizer that draws random numbers")
parser.add_argument("--model-aware", action="store_true")
parser.add_argument("--permit", type=Path, help="pause before the step number in this file")
parser.add_argument("--unknown-internals", action="store_true", help="act like another release of PyTorch")
parser.add_argument("--show-state", action="store_true", help="print a checksum of the dropout's last state")
args = parser.parse_args()

if args.unknown_internals:
    from keepstep.worker.tensors import rnn_dropout

    rnn_dropout._flag_offset = lambda: None
if args.model_aware:
    import keepstep
    from tests.integration.scripts.train import pause

    run = keepstep.init(backend="cpu:gloo,cuda:nccl")
    device, rank = run.device, run.rank
else:
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    dist.init_process_group("nccl")
    rank = dist.get_rank()

torch.manual_seed(7)
model = DistributedDataParallel(Tagger(args.kind).to(device))
optimizer = (
    Langevin(model.parameters()) if args.noisy else torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
)
torch.manual_seed(7 if args.noisy else 100 + rank)  # replicas need equal noise


def backpropagate(number: int) -> torch.Tensor:
    loss = model(torch.randn(3, 2, WIDTH, device=device) + rank)
    mark("before backward")
    loss.backward()
    if number in args.seed_in:
        torch.cuda.manual_seed(1000 * number + rank)
    return loss


if args.model_aware:
    run.protect(model=model, optimizer=optimizer)
    for step in run.steps(until=args.steps):
        if args.permit and run.live:
            pause(args.permit, step.number)
        with step:
            run.report(loss=backpropagate(step.number).item())
            optimizer.step()
            optimizer.zero_grad()
else:
    for number in range(args.steps):
        backpropagate(number)
        optimizer.step()
        optimizer.zero_grad()
if args.show_state:
    from keepstep.worker.tensors import rng

    print(f"dropout state {zlib.crc32(rng.rnn_state()[rng.RNN_BUFFER])}", file=sys.stderr)
dist.destroy_process_group()
