"""The model and data of the campaign's scripts, and their files in the folder TEST_CAMPAIGN.

The campaign writes `fault-PID` (a form, a step and a place) and `last-step`. Each rank appends to `rank-R.txt`.
"""

import hashlib
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler, Subset

from tests.cuda.campaign import forms
from tests.cuda.campaign.plan import STEPS_PER_EPOCH

FOLDER = Path(os.environ["TEST_CAMPAIGN"])
WIDTH = int(os.environ.get("TEST_WIDTH", "16"))
BATCH_SIZE = 2
MAX_STEPS = 3000
PAUSE_S = 1.0  # in each step until the last is known, which leaves the cores to the spares


def deliver_fault(step, place):
    order = FOLDER / f"fault-{os.getpid()}"
    if order.exists():
        form, *due = order.read_text().split()
        if due == [str(step), place]:
            getattr(forms, form)()


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Linear(WIDTH, WIDTH, bias=False)
        self.second = nn.Linear(WIDTH, WIDTH, bias=False)
        self.steps = 0

    def forward(self, x, labels):
        step = self.steps
        hidden = nn.functional.dropout(self.first(x), 0.1)
        if torch.is_grad_enabled():
            deliver_fault(step, "forward")
            hidden.register_hook(lambda _: deliver_fault(step, "backward"))
        return {"loss": (self.second(hidden.relu()) - labels).square().mean()}

    def end_step(self, pause_s=PAUSE_S):
        """Record the weights, and return whether this was the last step."""
        self.steps += 1
        local = [weight.to_local() if hasattr(weight, "to_local") else weight for weight in self.parameters()]
        digest = hashlib.sha256(b"".join(weight.detach().cpu().float().numpy().tobytes() for weight in local))
        with (FOLDER / f"rank-{dist.get_rank()}.txt").open("a") as results:
            results.write(f"{self.steps} {digest.hexdigest()[:16]}\n")
        if (FOLDER / "last-step").exists():
            return self.steps >= int((FOLDER / "last-step").read_text())
        time.sleep(pause_s)
        return False


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 4 * BATCH_SIZE * MAX_STEPS

    def __getitem__(self, index):
        x = torch.arange(WIDTH).mul(0.37 * index).cos()
        return {"x": x, "labels": x.sin()}


def epoch_loader(epoch, steps=STEPS_PER_EPOCH):
    """Return a loader of one epoch's samples. As by default, each pass over it forks a new worker."""
    size = steps * BATCH_SIZE * dist.get_world_size()
    samples = Subset(Samples(), range(epoch * size, (epoch + 1) * size))
    return DataLoader(samples, BATCH_SIZE, sampler=DistributedSampler(samples), num_workers=1)


@torch.no_grad()
def validate_and_save(model, device):
    """Let rank 0 save the whole weights, and the validation loss of all ranks."""
    loss = torch.zeros((), device=device)
    for batch in epoch_loader(0, steps=1):
        loss += model(batch["x"].to(device), batch["labels"].to(device))["loss"]
    dist.all_reduce(loss)
    # Lists make equal weights give equal files.
    weights = [
        (weight.full_tensor() if hasattr(weight, "full_tensor") else weight).tolist()
        for weight in model.state_dict().values()
    ]
    if dist.get_rank() == 0:
        (FOLDER / "storage").mkdir(exist_ok=True)
        torch.save({"weights": weights, "loss": loss.item()}, FOLDER / "storage" / "model.pt")


def shard(model, parallel, device="cuda"):
    shape, names = (
        ((2, 2), ("replicate", "shard")) if parallel == "hsdp" else ((dist.get_world_size(),), ("shard",))
    )
    mesh = dist.init_device_mesh(device, shape, mesh_dim_names=names)
    for module in (model.first, model):
        fully_shard(module, mesh=mesh)
    return model
