"""Calls of `dcp.async_save` on the default group that nothing waits for, and one that fails."""

import functools
import pathlib

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp


def note(path, future):
    pathlib.Path(f"{path}/keys-{dist.get_rank()}").write_text(
        str(sorted(future.result().state_dict_metadata))
    )


dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters())
dcp.async_save(model.state_dict(), checkpoint_id="initial")
for step in range(60):
    model(torch.randn(4, 8)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 3:
        dcp.async_save({**model.state_dict(), "step": step}, checkpoint_id=f"saved-{step}")
failing = dcp.async_save(model.state_dict(), checkpoint_id="initial/.metadata/folder")
assert isinstance(failing.exception(), dcp.CheckpointException)
dcp.async_save(model.state_dict(), checkpoint_id="final").add_done_callback(functools.partial(note, "final"))
