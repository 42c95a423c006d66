"""The campaign's unmodified script. Under torchrun, it is the baseline of both modes."""

import torch
import torch.distributed as dist
import workload


def train(options):
    model, optimizer, scheduler, loader = workload.build(options.parallel)
    step, total = 0, 0.0
    for epoch in range(workload.EPOCHS):
        loader.sampler.set_epoch(epoch)
        for (samples,) in loader:
            workload.record(options.folder, step, optimizer, total)
            if not workload.may_run(options.folder, step):
                return
            total += workload.backward(model, samples)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            step += 1


torch.set_num_threads(1)
dist.init_process_group("gloo")
train(workload.arguments())
dist.barrier()
dist.destroy_process_group()
