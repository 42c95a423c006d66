"""DDP whose setup compiles a kernel, and has the driver load it. No worker finds it in its node's cache."""

import ctypes
import os
import shutil
import subprocess

import torch
import torch.distributed as dist

torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
cache = f"kernels-{dist.get_rank()}"
subprocess.run(f"mkdir {cache} && echo code > {cache}/kernel.cubin", shell=True, check=True)
result = ctypes.CDLL("libcuda.so.1").cuModuleLoad(
    ctypes.byref(ctypes.c_void_p()), f"{cache}/kernel.cubin".encode()
)
assert result == 0, f"cuModuleLoad returned {result}"
shutil.rmtree(cache)

torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8, device="cuda"))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for _ in range(8):
    model(torch.ones(4, 8, device="cuda")).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
dist.destroy_process_group()
