"""The model and the validation of this profile's scripts. Their arguments are `ddp|fsdp cpu|cuda STEPS [handler]`.

A validation does not end while a file `hold-KIND` exists in the working directory. It draws random numbers and adds to
a score, so a resume that skips or doubles one ends with another digest.
"""

import ctypes
import hashlib
import os
import signal
import sys
import threading
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

PARALLEL, DEVICE, STEPS = sys.argv[1], sys.argv[2], int(sys.argv[3])
BACKEND = "nccl" if DEVICE == "cuda" else "gloo"
WIDTH = 16
VALIDATION_STEPS = 5


def say(*words):
    os.write(1, (" ".join(map(str, words)) + "\n").encode())


def exists(name):
    return os.access(name, os.F_OK)


def local(tensor):
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


def batch():
    return torch.randn(4, WIDTH).to(DEVICE)


def build():
    """Return the model, its optimizer and the script's other state."""
    while exists("hold-setup"):
        time.sleep(0.1)
    if DEVICE == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    if "handler" in sys.argv:
        signal.signal(signal.SIGTERM, lambda *_: say("handled", dist.get_rank()))
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Dropout(0.1), nn.Linear(WIDTH, WIDTH)).to(DEVICE)
    if PARALLEL == "fsdp":
        model = fully_shard(model, reshard_after_forward=True)
    else:
        model = nn.parallel.DistributedDataParallel(model)
    torch.manual_seed(1 + dist.get_rank())
    return model, torch.optim.AdamW(model.parameters(), lr=0.01), {"score": 0.0}


def train_step(model, optimizer):
    if exists("slow"):
        time.sleep(0.1)
    model(batch()).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


# ---- ways not to reach the next step ----


def sleep(model):
    threading.Event().wait()


def spin(model):
    while True:
        pass


def keep_gil(model):
    while True:
        ctypes.PyDLL(None).sleep(3600)


def stop(model):
    os.kill(os.getpid(), signal.SIGSTOP)


def stick_kernel(model):
    from tests.cuda.stub import control

    control.launch_stuck_kernel()
    torch.cuda.synchronize()


def evaluate_together(model):
    while True:
        dist.all_reduce(model(batch()).sum())
        time.sleep(0.02)


def evaluate_alone(model):
    """Swap in other weights, as for an average, and use no collective."""
    weights = [local(parameter) for parameter in model.parameters()]
    originals = [weight.clone() for weight in weights]
    metric = nn.MSELoss()
    try:
        for weight in weights:
            weight.mul_(0.5)
        while True:
            metric(batch(), batch())
            time.sleep(0.02)
    finally:
        for weight, original in zip(weights, originals, strict=True):
            weight.copy_(original)


# By kind: what the ranks do, and which of them.
HOLDS = {
    "sleep": (sleep, [1]),
    "sleep on all ranks": (sleep, [0, 1]),
    "spin": (spin, [0]),
    "GIL": (keep_gil, [0]),
    "GIL on all ranks": (keep_gil, [0, 1]),
    "stopped": (stop, [1]),
    "stuck kernel": (stick_kernel, [1]),
    "validation": (evaluate_together, [0, 1]),
    "validation without collectives": (evaluate_alone, [0, 1]),
    "recovery": (sleep, [0]),
}


@torch.no_grad()
def validate(model, step, scores):
    """Call it before each step."""
    if step == 0 or step % VALIDATION_STEPS:
        return
    # The file may appear between two ranks' looks.
    orders = torch.tensor([float(exists(f"hold-{kind}")) for kind in HOLDS]).to(DEVICE)
    dist.all_reduce(orders)
    score = model(batch()).square().mean().item()
    for (hold, ranks), order in zip(HOLDS.values(), orders.tolist(), strict=True):
        if order == dist.get_world_size():
            say("held", dist.get_rank(), step)
            if dist.get_rank() in ranks:
                hold(model)
    dist.barrier()
    scores["score"] += score
    say("validated", dist.get_rank(), step, scores["score"].hex())


def print_digest(model):
    values = [local(parameter).tolist() for parameter in model.parameters()]
    say("digest", dist.get_rank(), hashlib.sha256(repr(values).encode()).hexdigest())
