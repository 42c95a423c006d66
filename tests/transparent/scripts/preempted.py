"""A script that stops on SIGTERM, and logs its state dict at each step: `preempted.py fsdp|hsdp|zero|manual [cuda]`.

Its shards are uneven, two weights are tied, and a frozen table is too large for a snapshot.
"""

import hashlib
import json
import os
import signal
import sys

import torch
import torch.distributed as dist
from marks import mark
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

LAYOUT, DEVICE, STEPS = sys.argv[1], (*sys.argv[2:], "cpu")[0], 20
stopping = []


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(80_001, 8).requires_grad_(False)
        self.body = nn.Sequential(nn.Linear(8, 7), nn.Tanh(), nn.Dropout(0.1), nn.Linear(7, 8))
        self.first, self.last = nn.Linear(8, 8), nn.Linear(8, 8)
        self.last.weight = self.first.weight
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, tokens):
        self.calls += 1
        return self.last(self.body(self.first(self.table(tokens))))


def digest(tensor):
    whole = tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor
    return hashlib.sha256(whole.cpu().numpy().tobytes()).hexdigest()[:8]


def main():
    if DEVICE == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
    signal.signal(signal.SIGTERM, lambda *_: stopping.append(True))
    rank = dist.get_rank()
    torch.manual_seed(0)
    model = net = Model().to(DEVICE)
    if LAYOUT == "zero":
        model = nn.parallel.DistributedDataParallel(net)
    elif LAYOUT != "manual":
        shape = (2, 2) if LAYOUT == "hsdp" else (dist.get_world_size(),)
        mesh = init_device_mesh(DEVICE, shape, mesh_dim_names=("replicate", "shard")[-len(shape) :])
        for module in (net.body, net):
            fully_shard(module, mesh=mesh)
    trained = [one for one in net.parameters() if one.requires_grad]
    if LAYOUT == "zero":
        from torch.distributed.optim import ZeroRedundancyOptimizer

        optimizer = ZeroRedundancyOptimizer(trained, torch.optim.AdamW, lr=0.01)
    else:
        optimizer = torch.optim.AdamW(trained, lr=0.01)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
    torch.manual_seed(rank)
    with open(f"weights{rank}.jsonl", "w") as log:
        for _ in range(STEPS):
            print(
                json.dumps({name: digest(one) for name, one in net.state_dict().items()}),
                file=log,
                flush=True,
            )
            model(torch.randint(80_001, (4,)).to(DEVICE)).square().mean().backward()
            for parameter in trained if LAYOUT == "manual" else ():
                dist.all_reduce(parameter.grad)
            mark("reduced")
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            dist.all_reduce(stop := torch.tensor(len(stopping), device=DEVICE))
            if stop:
                print("the script's handler has stopped it", flush=True)
                os._exit(128 + signal.SIGTERM)
    dist.destroy_process_group()


main()
