"""DDP whose GPU errors pass through the script's own handlers: `handled_errors.py MODE [FORM...]`.

The ranks take turns to fail once in each form, five steps apart.
"""

import importlib
import os
import sys
import traceback
from pathlib import Path

import torch
import torch.distributed as dist

from tests.cuda.stub import control

STEPS = 30
MODE = sys.argv[1]
FORMS = sys.argv[2:]
# Remembers which faults have happened. A marker among the script's own files would make the recovery unverified.
MARKERS = Path(os.environ.get("KEEPSTEP_RUN_DIR", ""), "faults")
LAUNCH_FAILURE = "CUDA driver error: unspecified launch failure"


def unrelated_exception():
    control.inject_cuda_error()
    raise ValueError("no kernel is available")


def wrapped():
    raise KeyError("the step has failed") from RuntimeError(LAUNCH_FAILURE)


def exit_code():
    try:
        raise RuntimeError(LAUNCH_FAILURE)
    except RuntimeError:
        sys.exit(1)


def own_hook():
    sys.excepthook = traceback.print_exception
    raise RuntimeError(LAUNCH_FAILURE)


def assert_in_cublas():
    (MARKERS / "assert_in_cublas").unlink()  # an index error recurs
    control.inject_cuda_error(710)  # cudaErrorAssert
    raise RuntimeError("CUDA error: CUBLAS_STATUS_EXECUTION_FAILED")


def train_step(step):
    for number, form in enumerate(FORMS, 1):
        marker = MARKERS / form
        if step == 5 * number and dist.get_rank() == number % 2 and not marker.exists():
            MARKERS.mkdir(exist_ok=True)
            marker.touch()
            globals()[form]()
    loss = model(torch.randn(4, 8).cuda()).square().mean()
    loss.backward()
    if MODE != "transparent":
        run.report(loss=loss.item())
    optimizer.step()
    optimizer.zero_grad()


if MODE == "transparent":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
else:
    run = importlib.import_module("keepstep").init("nccl")
torch.manual_seed(dist.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8).cuda())
optimizer = torch.optim.AdamW(model.parameters())
if MODE == "transparent":
    for index in range(STEPS):
        train_step(index)
else:
    run.protect(model=model, optimizer=optimizer)
    for block in run.steps(until=STEPS):
        with block:
            train_step(block.index)
