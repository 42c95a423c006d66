"""Runs one generated program in each step, and writes a line with its seed and its results."""

import argparse
import contextlib
import os
import warnings

import torch
import torch.distributed as dist

from tests.support.collective_programs import generator, interpreter
from tests.transparent.scripts.marks import mark

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("backend")
parser.add_argument("first_seed", type=int)
parser.add_argument("count", type=int)
parser.add_argument("variant", choices=("healthy", "kills", "unprotected", "model-aware"))
args = parser.parse_args()
warnings.simplefilter("ignore", FutureWarning)

nccl = args.backend == "nccl"
device = "cuda" if nccl else "cpu"
if nccl:
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    from tests.cuda import hardware
    from tests.cuda.stub import control

    if hardware.uses_stub():
        control.configure(collective_ms=2)  # a missing wait then changes the result
is_model_aware = args.variant == "model-aware" and "KEEPSTEP_WORKER" in os.environ
if is_model_aware:
    import keepstep

    run = keepstep.init(backend=args.backend)
else:
    dist.init_process_group(args.backend)
groups = interpreter.create_groups()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 1, device=device))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
if args.variant == "unprotected":
    dist.group.WORLD._get_backend(torch.device("cuda"))._comm_ptr()
if is_model_aware:
    run.protect(model=model, optimizer=optimizer)
    steps = run.steps(until=args.count)
else:
    steps = [contextlib.nullcontext()] * args.count

for number, step in enumerate(steps):
    with step:
        seed = args.first_seed + number
        # An unrecoverable call in a step that warm-ups run would end protection, and with it the log.
        program = generator.generate(seed, nccl=nccl, only_recoverable=args.variant == "kills" or number < 8)
        results = interpreter.run(program, groups, device, lambda: mark("halfway"))
        with open(f"results{dist.get_rank()}.log", "a") as file:
            print("seed", seed, *results, file=file)
        model(torch.tensor([checksum % 7.0 for checksum in results[:3]], device=device)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
dist.destroy_process_group()
