"""DDP with a `dcp.async_save` that overlaps one step."""

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

from tests.transparent.scripts.marks import mark

dist.init_process_group("gloo")
saving_group = dist.new_group(backend="gloo")
torch.manual_seed(dist.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters())
for step in range(18):
    model(torch.randn(4, 8)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 10 == 4:
        saving = dcp.async_save(model.state_dict(), checkpoint_id=f"saved-{step}", process_group=saving_group)
    elif step % 10 == 5:
        saving.result()
    elif step == 8:
        mark("soon after the save")
        assert "module.weight" in saving.result().state_dict_metadata
dist.destroy_process_group()
