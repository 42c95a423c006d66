"""DDP that catches its steps' errors: `error_handlers.py MODE HANDLER...`, for errors in steps 5, 10 and so on."""

import importlib
import os
import sys
import time

import torch
import torch.distributed as dist

MODE, *HANDLERS = sys.argv[1:]
STEPS = 5 * len(HANDLERS) + 4
DEVICE, BACKEND = ("cuda", "nccl") if torch.cuda.is_available() else ("cpu", "gloo")
handler = None


def train_step(step):
    global handler
    try:
        loss = model(torch.randn(4, 8, device=DEVICE)).square().mean()
        loss.backward()
    except RuntimeError as error:
        if "CUDA error" not in str(error):
            raise
        handler = handler or HANDLERS[step // 5 - 1]
        print(handler, "handles", error, flush=True)
    if handler in ("skip", "leave"):
        return
    if handler == "unrelated":
        raise ValueError("the step has no loss")
    if handler == "barrier":
        dist.barrier()
    if handler == "hang":
        time.sleep(1000)
    if MODE != "transparent":
        run.report(loss=loss.item())
    optimizer.step()
    optimizer.zero_grad()


if MODE == "transparent":
    if DEVICE == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group(BACKEND)
else:
    run = importlib.import_module("keepstep").init(BACKEND)
torch.manual_seed(dist.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8).to(DEVICE))
optimizer = torch.optim.AdamW(model.parameters())
if MODE == "transparent":
    for index in range(STEPS):
        train_step(index)
        if handler == "leave":
            break
else:
    run.protect(model=model, optimizer=optimizer)
    for block in run.steps(until=STEPS):
        with block:
            train_step(block.index)
        if handler == "leave":
            break
