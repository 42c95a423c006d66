"""Calls of `dcp.async_save` on the default group that nothing waits for, and one that fails.

Without Keepstep, their collectives race with DDP's on that group. So the baseline passes --wait.
"""

import functools
import pathlib
import sys

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp


def note(path, future):
    pathlib.Path(f"{path}/keys-{dist.get_rank()}").write_text(
        str(sorted(future.result().state_dict_metadata))
    )


def save(state, path):
    future = dcp.async_save(state, checkpoint_id=path)
    if "--wait" in sys.argv:
        future.exception()
    return future


dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters())
save(model.state_dict(), "initial")
for step in range(60):
    model(torch.randn(4, 8)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 3:
        save({**model.state_dict(), "step": step}, f"saved-{step}")
failing = save(model.state_dict(), "initial/.metadata/folder")
assert isinstance(failing.exception(), dcp.CheckpointException)
save(model.state_dict(), "final").add_done_callback(functools.partial(note, "final"))
