"""Overwrites its good weights every ten steps, and returns to them once, as after a loss spike."""

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.Adam(model.parameters())
for step in range(30):
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 10 == 8:
        if dist.get_rank() == 0:
            torch.save(model.module.state_dict(), "good.pt")
        dist.barrier()
    if step == 15:
        model.module.load_state_dict(torch.load("good.pt"))
