"""State in objects that belong to the process: settings of FSDP, a log level, and the result of the last step's future."""

import logging

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

dist.init_process_group("gloo")
torch.manual_seed(0)
model = fully_shard(nn.Linear(8, 8))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
torch.manual_seed(1 + dist.get_rank())
pending = None
for step in range(14):
    if step == 4:
        model.set_force_sum_reduction_for_comms(True)
        model.set_gradient_divide_factor(5.0)
        model.set_reshard_after_forward(True)
        logging.getLogger().setLevel(logging.INFO)
    if logging.getLogger().isEnabledFor(logging.INFO):
        dist.all_reduce(torch.rand(1))
    last_loss = 1.0 if pending is None else pending.wait()[0]
    loss = model(torch.randn(4, 8)).square().mean()
    (loss / last_loss).backward()
    pending = dist.all_reduce(loss.detach().clone(), async_op=True).get_future()
    optimizer.step()
    optimizer.zero_grad()
