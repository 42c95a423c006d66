"""Every rank saves all its state at every few steps. The bytes of the files must not depend on failures."""

import argparse
import io

import torch
import torch.distributed as dist
from torch import nn

parser = argparse.ArgumentParser()
parser.add_argument("--name", default="first try")
args = parser.parse_args()

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
net = nn.Sequential(nn.Conv2d(2, 4, 3), nn.BatchNorm2d(4), nn.Flatten(), nn.Linear(16, 8), nn.Linear(8, 2))
model = nn.parallel.DistributedDataParallel(net.to(memory_format=torch.channels_last))
groups = [{"params": net[3:].parameters(), "name": "the head"}, {"params": net[:3].parameters(), "lr": 0.02}]
optimizer = torch.optim.AdamW(groups, lr=0.01, amsgrad=True)
scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.05, total_steps=30)
history = []
for step in range(24):
    loss = model(torch.randn(4, 2, 4, 4) + rank).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    scheduler.step()
    history.append({"phase": f"phase{step // 5}", "train/loss": loss.item(), "run": args.name})
    state = {"step": step, "model": net.state_dict(), "optimizer": optimizer.state_dict(), "args": args}
    state |= {"scheduler": scheduler.state_dict(), "history": history, "random": torch.get_rng_state()}
    torch.save(state, f"step{step}-rank{rank}.pt")
    if step == 10:  # the keys of the state are now unpickled strings
        torch.save(optimizer.state_dict(), buffer := io.BytesIO())
        optimizer.load_state_dict(torch.load(io.BytesIO(buffer.getvalue())))
    del state
dist.destroy_process_group()
