"""DDP or FSDP2 with calls of `dcp.async_save` that overlap several steps. It loads and checks each checkpoint."""

import argparse
import hashlib
import os
import shutil
import time

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict
from torch.distributed.fsdp import fully_shard

from tests.transparent.scripts.marks import mark

parser = argparse.ArgumentParser()
parser.add_argument("--sharded", action="store_true")
parser.add_argument("--device", default="cpu")
parser.add_argument("--steps", type=int, default=60)
parser.add_argument("--first", type=int, default=0, help="no save precedes this multiple of 12")
parser.add_argument("--ballast-mib", type=int, default=0, help="more state to save")
args = parser.parse_args()


class SlowWriter(dcp.FileSystemWriter):
    """Writes only after four more steps, so that a kill is sure to interrupt it."""

    def __init__(self, path, due_step):
        super().__init__(path)
        self.due_step = due_step

    def write_data(self, plan, planner):
        while step < self.due_step:
            time.sleep(0.01)
        return super().write_data(plan, planner)


def state():
    weights, moments = get_state_dict(model, optimizer)
    ballast = torch.full((1 + (args.ballast_mib << 18),), float(step))
    return {"model": weights, "optimizer": moments, "ballast": ballast, f"rank{rank}": torch.randn(3)}


def digest(saved):
    tensors = filter(torch.is_tensor, torch.utils._pytree.tree_leaves(saved))
    local = (tensor.to_local() if hasattr(tensor, "to_local") else tensor for tensor in tensors)
    return hashlib.sha256(b"".join(tensor.cpu().numpy().tobytes() for tensor in local)).hexdigest()


def save(**options):
    saved = state()
    return dcp.async_save(saved, process_group=saving_group, **options), digest(saved)


def loaded_digest(path):
    loaded = torch.utils._pytree.tree_map_only(torch.Tensor, torch.zeros_like, state())
    dcp.load(loaded, checkpoint_id=path, process_group=saving_group)
    return digest(loaded)


if args.device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if args.device == "cuda" else "gloo")
rank, saving_group = dist.get_rank(), dist.new_group(backend="gloo")
torch.manual_seed(rank)
model = torch.nn.Linear(8, 8).to(args.device)
model = fully_shard(model) if args.sharded else torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), foreach=False)
for step in range(args.steps):
    model(torch.randn(4, 8).to(args.device)).square().mean().backward()
    if step % 12 == 10:
        mark("reduced while writing")
    optimizer.step()
    optimizer.zero_grad()
    if step < args.first:
        continue
    if step % 12 == 7:
        saving, expected = save(storage_writer=SlowWriter("partial", step + 4))
        mark("begun")
    elif step % 12 == 9:
        mark("writing")
    elif step % 12 == 11:
        assert "ballast" in saving.result().state_dict_metadata
        dist.barrier()
        if rank == 0:
            shutil.rmtree("latest", ignore_errors=True)
            os.rename("partial", "latest")
        dist.barrier()
        mark("renamed")
        assert loaded_digest("latest") == expected
saving, expected = save(checkpoint_id="final")
mark("last")
saving.result()
assert loaded_digest("final") == expected
dist.destroy_process_group()
