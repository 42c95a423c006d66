"""DDP that forks a validation loader's worker every few steps, in either mode."""

import gc
import os
import sys

import torch
import torch.distributed as dist

is_model_aware = sys.argv[1] == "model-aware"
steps = int(sys.argv[2])
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
if is_model_aware:
    import keepstep

    run = keepstep.init(backend="auto")
else:
    dist.init_process_group("nccl")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8, device="cuda"))
optimizer = torch.optim.AdamW(model.parameters())
samples = torch.randn(8, 8)


def collect_garbage(worker):
    gc.collect()


def validate():
    loader = torch.utils.data.DataLoader(samples, batch_size=4, num_workers=1, worker_init_fn=collect_garbage)
    with torch.no_grad():
        return sum(model.module(batch.cuda()).square().mean().item() for batch in loader)


def train(step):
    scale = validate() if step % 4 == 3 else 1.0
    (scale * model(torch.randn(4, 8, device="cuda") + dist.get_rank())).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


if is_model_aware:
    run.protect(model=model, optimizer=optimizer)
    for step in run.steps(until=steps):
        with step:
            run.report(bias=model.module.bias[0].item())
            train(step.number)
else:
    for step in range(steps):
        train(step)
validate()
dist.destroy_process_group()
