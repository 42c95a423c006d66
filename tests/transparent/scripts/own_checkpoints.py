"""Saves every 5 steps and resumes by itself: `own_checkpoints.py file|pointer|dcp|never adam|sgd [cuda]`.

It also saves and leaves after SIGUSR1 or SIGHUP, and with EXIT_CODE once it has trained LIMIT steps in one job,
or once the file CLOCK has changed.
"""

import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

STYLE, OPTIMIZER, DEVICE = (*sys.argv[1:], "cpu")[:3]
STEPS = int(os.environ.get("STEPS", "24"))
if STYLE == "dcp":
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict


def save(step):
    if STYLE == "dcp":
        weights, moments = get_state_dict(model, optimizer)
        dcp.save({"model": weights, "optimizer": moments}, checkpoint_id=f"out/{step}")
    elif rank == 0:
        torch.save(
            {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, "out/new"
        )
        os.replace("out/new", name := f"out/{step}.pt" if STYLE == "pointer" else "out/last.pt")
        Path("out/latest").write_text(name)
    dist.barrier()
    print(f"own save {step}.")


def load():
    if STYLE == "dcp":
        weights, moments = get_state_dict(model, optimizer)
        if step := max(map(int, os.listdir("out")), default=0):
            dcp.load({"model": weights, "optimizer": moments}, checkpoint_id=f"out/{step}")
            set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=moments)
        return step
    names = [None]
    if STYLE == "pointer":
        if rank == 0 and os.path.exists("out/latest"):
            names = [Path("out/latest").read_text()]
        dist.broadcast_object_list(names)
    elif os.path.exists("out/last.pt"):
        names = ["out/last.pt"]
    if names[0] is None:
        return 0
    saved = torch.load(names[0], map_location="cpu")
    if STYLE == "never":
        print("overwriting step", saved["step"])
        return 0
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    return saved["step"]


if DEVICE == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
rank = dist.get_rank()
requests = []
for number in (signal.SIGUSR1, signal.SIGHUP):
    signal.signal(number, lambda *_: requests.append(True))
os.makedirs("out", exist_ok=True)
torch.manual_seed(0)
model = nn.parallel.DistributedDataParallel(nn.Linear(4, 4).to(DEVICE))
optimizer = {"adam": torch.optim.Adam, "sgd": torch.optim.SGD}[OPTIMIZER](model.parameters(), lr=0.01)
first = load()
clock = Path(os.environ.get("CLOCK", __file__))
started = clock.read_text()
print(f"starting at {first}.")
for step in range(first + 1, STEPS + 1):
    torch.manual_seed(2 * step + rank)
    model(torch.randn(2, 4).to(DEVICE)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    dist.all_reduce(asked := torch.tensor(len(requests), device=DEVICE))
    leaves = bool(asked) or step - first == int(os.environ.get("LIMIT", "0"))
    leaves |= clock.read_text() != started
    if leaves or step % 5 == 0:
        save(step)
    if leaves:
        sys.exit(int(os.environ.get("EXIT_CODE", "0")))
Path(f"result{rank}").write_text(str(model.module.weight.tolist()))
dist.destroy_process_group()
