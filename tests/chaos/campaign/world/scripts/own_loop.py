"""A plain training loop, which starts from its newest checkpoint and keeps only one."""

import os

import torch
import torch.distributed as dist
import workload
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
torch.manual_seed(0)
model = workload.Model()
step = 0
if found := workload.checkpoints():
    saved = torch.load(found[-1])
    model.load_state_dict(saved["model"])
    step = saved["step"]
if workload.CONFIG["parallel"] == "ddp":
    model = torch.nn.parallel.DistributedDataParallel(model)
else:
    fully_shard(model, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
optimizer = torch.optim.AdamW(model.parameters())
samples = workload.Samples()
os.makedirs("out", exist_ok=True)
sampler = DistributedSampler(samples)
# Python 3.14's default start method would run this whole script again in the worker.
for batch in DataLoader(
    samples, workload.BATCH_SIZE, sampler=sampler, num_workers=1, multiprocessing_context="fork"
):
    (0.5 * model(**batch)["loss"]).backward()
    optimizer.step()
    optimizer.zero_grad()
    step += 1
    if workload.is_save_due(step):
        weights = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True))
        if dist.get_rank() == 0:
            torch.save({"model": weights, "step": step}, f"out/checkpoint-{step}.pt")
            for old in workload.checkpoints()[:-1]:
                old.unlink()
    if workload.end_step(model, step):
        break
dist.barrier()
dist.destroy_process_group()
