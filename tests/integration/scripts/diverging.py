"""Training whose replicas differ, by design or by a flipped bit. The first argument names the case."""

import argparse
import copy
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import keepstep

parser = argparse.ArgumentParser()
parser.add_argument("case", choices=["small", "large", "experts", "late-experts", "corrupt"])
parser.add_argument("--steps", type=int, default=30)
parser.add_argument("--step-s", type=float, default=0.0)
parser.add_argument("--permit", type=Path)
parser.add_argument("--backend")
args = parser.parse_args()

run = keepstep.init(args.backend)
torch.manual_seed(0)
width = 4096 if args.case == "large" else 8
net = nn.Sequential(nn.Linear(8, width), nn.Linear(width, 8)).to(run.device)
model = DistributedDataParallel(net)
average = copy.deepcopy(net).requires_grad_(False)
log = {"updates": 0, "loss": 0.0}
registered = {"average": average, "log": log}
head = nn.Sequential()
if args.case == "small" and run.rank == 0:
    registered |= {"best": copy.deepcopy(average), "history": []}
if args.case == "experts":
    # Every rank has head.0.weight and head.1.weight. Two ranks share each expert; the adapter is private.
    registered["head"] = head = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8)).to(run.device)
    group, _ = dist.new_subgroups(2)
if args.case == "late-experts":
    # The experts start as copies and are held still at first. The even ranks share one, the odd ranks another.
    registered["head"] = head = nn.Sequential(nn.Linear(8, 8)).to(run.device)
    group, _ = dist.new_subgroups_by_enumeration([[0, 2], [1, 3]])
optimizer = torch.optim.AdamW([*model.parameters(), *head.parameters()], lr=0.01)
torch.manual_seed(1 + run.rank)
run.protect(model=model, optimizer=optimizer, **registered)

for step in run.steps(until=args.steps):
    while args.permit and run.live and step.number >= int(args.permit.read_text() or 0):
        time.sleep(0.01)
    with step:
        time.sleep(args.step_s)
        x = torch.randn(4, 8).to(run.device)
        loss = (head(model(x)) - x.sin()).square().mean()
        loss.backward()
        for parameter in head[:1].parameters():
            dist.all_reduce(parameter.grad, group=group)
        if args.case == "late-experts" and step.number < 5:
            head.zero_grad()
        if step.number >= 5:
            log["loss"] += loss.item()
        history = registered.get("history", [])
        history.append(loss.item())
        run.report(loss=loss.item(), total=log["loss"], updates=log["updates"], history=sum(history))
        optimizer.step()
        optimizer.zero_grad()
        log["updates"] += 1
        if "best" in registered:
            registered["best"][0].bias += net[0].bias.detach()
        if args.case in ("small", "large") and run.rank == 0 and step.number >= 5:
            for slow, fast in zip(average.parameters(), net.parameters(), strict=True):
                slow.data.lerp_(fast.data, 0.1)
        if args.case == "corrupt" and step.number == 10 and os.environ["KEEPSTEP_WORKER"] == "0":
            net[0].weight.data.view(torch.int32)[3, 5] ^= 1 << 22
