"""A small training script for tests of launching. Usage: small.py [OPTION...]

hash: keep an object that no snapshot can hold.
inference: never step the optimizer.
crash: rank 1 is killed before its first step, unless the job has been restarted.
stubborn: keep a tensor whose `requires_grad` a restore fails to set.
leave: rank 0 ends its script early, as after catching an exception.
bad-update, bad-collective: PyTorch raises an error inside a call that Keepstep wraps.
"""

import hashlib
import json
import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist

STEPS = 14
VARIABLES = ("RANK", "LOCAL_RANK", "GROUP_RANK", "ROLE_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE")


class Stubborn(torch.Tensor):
    def requires_grad_(self, requires_grad=True):
        return self


def main(options):
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    print("starting")
    Path("results").mkdir(exist_ok=True)
    if "crash" in options and rank == 1 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        os.kill(os.getpid(), signal.SIGKILL)
    torch.manual_seed(rank)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
    optimizer = torch.optim.AdamW(model.parameters())
    digest = hashlib.sha256() if "hash" in options else None
    scale = torch.ones(1).as_subclass(Stubborn) if "stubborn" in options else torch.ones(1)
    for step in range(STEPS):
        scale.requires_grad = step > 2
        model(torch.randn(2, 4)).square().mean().backward()
        if "inference" not in options:
            optimizer.step()
        optimizer.zero_grad()
        if digest is not None:
            digest.update(bytes(step))
        if "leave" in options and rank == 0 and step == 3:
            return
        if "bad-update" in options and step == 3:
            optimizer.param_groups[0]["betas"] = None
        if "bad-collective" in options and step == 3:
            dist.broadcast(torch.ones(1), src=7)
    print("finished with devices", os.environ.get("CUDA_VISIBLE_DEVICES"))
    Path(f"results/{rank}.json").write_text(json.dumps({name: os.environ[name] for name in VARIABLES}))
    # If DDP's reducer held the last reference to the group, it would join gloo's threads while it has the GIL.
    # One of those may need the GIL to free its last work, and then the script hangs, also under torchrun.
    del model
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1:])
