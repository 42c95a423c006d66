"""An unmodified FSDP2 script on the CUDA stub. The GPU of worker 1 stops, and that worker prints when."""

import os
import time

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

from tests.cuda.stub import control

STEP_S = 3.0

torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
control.configure(spin=True)
model = torch.nn.Linear(16, 16).cuda()
fully_shard(model)
optimizer = torch.optim.AdamW(model.parameters())
for step in range(9):
    time.sleep(STEP_S)
    if step == 6 and os.environ["KEEPSTEP_WORKER"] == "1":
        print(time.time())
        control.launch_stuck_kernel()
    model(torch.ones(4, 16, device="cuda")).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
dist.destroy_process_group()
