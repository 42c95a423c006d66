"""Profiles twice on a schedule. The trace handler ends in a barrier, so all ranks must call it in the same step."""

import torch
import torch.distributed as dist


def write_trace(profiler):
    profiler.export_chrome_trace(f"trace-{dist.get_rank()}-{profiler.step_num}.json")
    dist.barrier()


dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.Adam(model.parameters())
twice = torch.profiler.schedule(wait=2, warmup=1, active=7, repeat=2)
with torch.profiler.profile(schedule=twice, on_trace_ready=write_trace) as profiler:
    for _ in range(40):
        model(torch.randn(2, 4)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        profiler.step()
profiler.key_averages()
