"""A loop whose configuration, modules, data and start checkpoint are in its directory.

It keeps only its newest checkpoint. With `fsdp`, that is one of torch.distributed.checkpoint. With `teacher`,
only rank 0 reads it, and all ranks keep a large constant from its weights.

Usage: long_run.py STEPS [fsdp|teacher]
"""

import json
import os
import shutil
import sys
from pathlib import Path

config = json.loads(Path("config.json").read_text())
sys.path[:0] = [os.getcwd(), os.path.abspath(os.environ.get("LIBRARIES", "site-packages"))]
sys.dont_write_bytecode = True
if "EARLY_IMPORT" in os.environ:
    __import__(os.environ["EARLY_IMPORT"])
offset = int(Path(f"offset-{os.environ['RANK']}.txt").read_text())


def main(steps, is_sharded):
    import losses
    import network
    import numpy as np
    import torch
    import torch.distributed as dist
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
    from torch.distributed.fsdp import fully_shard

    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)
    model = network.Network(config["width"])
    model = fully_shard(model) if is_sharded else torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    tokens = np.memmap("tokens.bin", dtype=np.uint8, mode="r")
    first = 0
    for path in sorted(Path().glob("out/step-*"))[-1:]:
        first = int(path.stem.partition("-")[2])
        if is_sharded:
            weights, state = get_state_dict(model, optimizer)
            dcp.load({"model": weights, "optimizer": state}, checkpoint_id=path)
            set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=state)
        else:
            loaded = [torch.load(path) if rank == 0 or "teacher" not in sys.argv else None]
            dist.broadcast_object_list(loaded)
            weights, state = loaded.pop()
            model.load_state_dict(weights)
            optimizer.load_state_dict(state)
    assert first or steps == 5 or "teacher" not in sys.argv, "there is no checkpoint"
    teacher = next(model.parameters()).detach().repeat(12, 1) if "teacher" in sys.argv else torch.zeros(8, 8)
    os.makedirs("out", exist_ok=True)
    for step in range(first, steps):
        if step == first + 2:
            import augment
        if step == first + 3:
            tokens = np.memmap("later.bin", dtype=np.uint8, mode="r")
        batch = torch.tensor(np.array(tokens[offset + 64 * step :][:64])).reshape(8, 8) / 256 + teacher[:8]
        losses.huber(model(augment.scale(batch) if step > first + 2 else batch), batch).backward()
        optimizer.step()
        optimizer.zero_grad()
        if (step + 1) % 5:
            continue
        if is_sharded:
            weights, state = get_state_dict(model, optimizer)
            dcp.save({"model": weights, "optimizer": state}, checkpoint_id=f"out/step-{step + 1:03}")
        elif rank == 0:
            torch.save([model.state_dict(), optimizer.state_dict()], f"out/step-{step + 1:03}.pt")
        for old in sorted(Path().glob("out/step-*"))[:-1] if rank == 0 else ():
            (shutil.rmtree if is_sharded else os.remove)(old)
    dist.destroy_process_group()


main(int(sys.argv[1]), "fsdp" in sys.argv)
