"""Has collectives in a CUDA graph, so it is unprotected. It saves every 4 steps in the given folder, and resumes.

It waits after step 10 until `go` exists. If `break` exists then, the GPU of rank 1 breaks for good.
"""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

from tests.cuda.stub import control

os.chdir(sys.argv[1])
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.Linear(8, 8).cuda()
optimizer = torch.optim.AdamW(model.parameters())
rows = torch.zeros(4, 8, device="cuda")
done = 0
if os.path.exists("last.pt"):
    saved = torch.load("last.pt", map_location="cpu")
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    done = saved["step"]

graph = torch.cuda.CUDAGraph()
dist.barrier()
with torch.cuda.graph(graph):
    model(rows).square().mean().backward()
    for parameter in model.parameters():
        dist.all_reduce(parameter.grad)

for step in range(done + 1, 17):
    rows.copy_(torch.randn(4, 8, generator=torch.Generator().manual_seed(2 * step + rank)))
    graph.replay()
    optimizer.step()
    if rank == 0 and step % 4 == 0:
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, "draft")
        os.replace("draft", "last.pt")
    while step == 10 and not os.path.exists("go"):
        time.sleep(0.05)
    if step == 10 and rank == 1 and os.path.exists("break"):
        os.remove("break")
        control.break_gpu()
Path(f"result-{rank}").write_text(f"{done} {model.weight.tolist()}")
