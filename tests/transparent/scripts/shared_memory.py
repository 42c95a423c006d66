"""Trains on state that it writes and reads through different views, small and large, from the setup and later."""

import array
import ctypes

import numpy as np
import torch
import torch.distributed as dist


class Counters(ctypes.Structure):
    _fields_ = [("values", ctypes.c_float * 4)]


def make_state():
    """Return pairs of an object to write to and a view to read from."""
    engine = array.array("f", [0.0] * 4)
    counters = Counters()
    replay = np.zeros(600_000, np.float32)
    tensor = torch.zeros(4000, device=device)
    return [
        (engine, np.frombuffer(engine, np.float32)),
        (counters.values, torch.frombuffer(counters, dtype=torch.float32)),
        (replay[300_000:], torch.from_numpy(replay[300_000:])),
        (tensor[8:], torch.from_dlpack(tensor[8:])),
    ]


dist.init_process_group("nccl" if torch.cuda.is_available() else "gloo")
device = torch.device("cpu")
if torch.cuda.is_available():
    device = torch.device("cuda", dist.get_rank() % torch.cuda.device_count())
    torch.cuda.set_device(device)
torch.manual_seed(dist.get_rank())
layer = torch.nn.Linear(4, 1)
weights = np.ones((1, 4), np.float32)
layer.weight = torch.nn.Parameter(torch.from_numpy(weights))
model = torch.nn.parallel.DistributedDataParallel(layer.to(device))
optimizer = torch.optim.Adam(model.parameters())
state = make_state()
for step in range(30):
    for target, _ in state if step % 6 == 0 else ():
        target[step % 4] += torch.randn(()).item()
    inputs = torch.tensor([view[:4].tolist() for _, view in state], device=device)
    (model(inputs) - float(weights.sum())).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == 3:
        state += make_state()
print("weights", layer.weight.tolist())
