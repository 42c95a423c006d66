"""Two training phases: a frozen backbone, then all weights with a new optimizer and a new DDP wrapper."""

import argparse

import torch
import torch.distributed as dist
from marks import mark
from torch import nn
from torch.nn.parallel import DistributedDataParallel

parser = argparse.ArgumentParser()
parser.add_argument("--compile", metavar="BACKEND")
args = parser.parse_args()

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
net = nn.Sequential(nn.Linear(8, 16), nn.GELU(), nn.Dropout(0.2), nn.Linear(16, 2))
losses = []


def wrap(module):
    model = DistributedDataParallel(module)
    return torch.compile(model, backend=args.compile) if args.compile else model


def get_loss(model):
    x = torch.randn(4, 8)
    return nn.functional.cross_entropy(model(x), (x.sum(1) > 0).long())


def train_head():
    net[0].requires_grad_(False)
    model = wrap(net)
    optimizer = torch.optim.SGD(net[3].parameters(), 0.1, momentum=0.9)
    for _ in range(14):
        loss = get_loss(model)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())


train_head()
mark("between the phases")
net.requires_grad_(True)
model = wrap(net)
optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 20)
for _ in range(20):
    optimizer.zero_grad()
    loss = get_loss(model)
    loss.backward()
    optimizer.step()
    scheduler.step()
    losses.append(loss.item())

with open(f"losses{rank}.txt", "w") as file:
    print(*losses, sep="\n", file=file)
dist.destroy_process_group()
