"""Has a library's dated folder, and copies its console to dated logs in the way that its argument names."""

import os
import sys
import time

import torch
import torch.distributed as dist

sys.path.append(os.path.join(os.path.dirname(__file__), "site-packages"))
import labbook


class Copy:
    def __init__(self, path, console):
        self.file = open(path, "w")  # noqa: SIM115
        self.console = console

    def write(self, text):
        self.file.write(text)
        return self.console.write(text)

    def flush(self):
        self.console.flush()


def copy_console(way):
    for name, descriptor in (("stdout", 1), ("stderr", 2)):
        path = f"{name}-{time.time_ns()}.log"
        if way == "wrapper":
            setattr(sys, name, Copy(path, getattr(sys, name)))
        elif way == "file":
            setattr(sys, name, open(path, "w"))  # noqa: SIM115
        else:
            os.dup2(os.open(path, os.O_WRONLY | os.O_CREAT), descriptor)


dist.init_process_group("gloo")
if dist.get_rank() == 0:
    labbook.begin("runs")
    copy_console(sys.argv[1])
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.Adam(model.parameters())
for step in range(30):
    loss = model(torch.randn(8, 4)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if dist.get_rank() == 0:
        print(f"step {step}")
        print(f"step {step}", file=sys.stderr)
        labbook.note(f"step {step}")
if dist.get_rank() == 0:
    labbook.finish(str(loss.item()))
