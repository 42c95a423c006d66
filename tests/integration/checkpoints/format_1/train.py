"""The script that saved the stored checkpoint. Its reports depend only on the state with which a step starts."""

import random
import sys

import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import keepstep


def bits(tensors):
    """Return an exact sum of the local shards."""
    local = (getattr(one, "_local_tensor", one).detach().float() for one in tensors)
    return sum(int(one.view(torch.int32).sum(dtype=torch.int64)) for one in local)


run = keepstep.init()
width = int(sys.argv[1])
torch.manual_seed(0)
encoder = DistributedDataParallel(nn.Sequential(nn.Linear(1, width), nn.BatchNorm1d(width)))
head = fully_shard(nn.Linear(width, 3), mesh=init_device_mesh("cpu", (run.world_size,)))
optimizer = torch.optim.AdamW([*encoder.parameters(), *head.parameters()], foreach=False)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
own = {"seen": 0}
run.protect(encoder=encoder, head=head, optimizer=optimizer, scheduler=scheduler, per_rank={"own": own})
torch.manual_seed(run.rank)
random.seed(run.rank)
data = list(range(24))
loader = DataLoader(data, 4, sampler=DistributedSampler(data, run.world_size, run.rank))

for step in run.steps(loader, until=5):
    with step as batch:
        own["seen"] += int(batch.sum())
        run.report(
            weights=bits([*encoder.state_dict().values(), *head.parameters()]),
            moments=bits(one for state in optimizer.state.values() for one in state.values()),
            lr=optimizer.param_groups[0]["lr"],
            seen=own["seen"],
            drawn=random.randrange(1 << 20) + int(torch.randint(1 << 20, ())),
        )
        head(encoder(batch.float()[:, None])).pow(2).mean().backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
