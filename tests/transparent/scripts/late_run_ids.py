"""Has three runs of a library, whose folders appear in different steps. The script itself keeps the path of one."""

import os
import sys

import torch
import torch.distributed as dist
from marks import mark

sys.path.append(os.path.join(os.path.dirname(__file__), "site-packages"))
import shelf

dist.init_process_group("gloo")
is_first = dist.get_rank() == 0
copied = shelf.folder("copied")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.Adam(model.parameters())
for step in range(34):
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if is_first and step == 9:
        shelf.save("early", "first")
    if is_first and step == 20:
        shelf.save("lost", "first")
        mark("named")
    if is_first and step == 31:
        shelf.save("copied", "first")
        assert os.listdir(copied) == ["first"]
for run in shelf.IDS if is_first else ():
    shelf.save(run, "last")
    shelf.finish(run)
