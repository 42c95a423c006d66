"""Fine-tunes a downloaded, compiled model. Usage: cached.py [full | header]

full: also prepare a dataset, and compile kernels, which needs a C++ compiler.
header: compile kernels with a precompiled header.
"""

import sys
from pathlib import Path

import torch
import torch._inductor.config
import torch.distributed as dist
from torch import nn

full = "full" in sys.argv
has_header = "header" in sys.argv
torch._inductor.config.cpp.simdlen = 1
torch._inductor.config.cpp.vec_isa_ok = False  # saves compiling a test for each instruction set
torch._inductor.config.cpp_cache_precompile_headers = has_header


class Model(nn.Linear):
    def forward(self, inputs):
        outputs = inputs @ self.weight
        return outputs.tanh() if full or has_header else outputs


dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
scale = 1
if full:
    import datasets

    scale = len(datasets.Dataset.from_text("lines.txt"))
layers = Model(4, 4, bias=False)
layers.load_state_dict(
    torch.hub.load_state_dict_from_url(Path("weights.pt").resolve().as_uri(), progress=False)
)
model = torch.compile(nn.parallel.DistributedDataParallel(layers))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for _ in range(50):
    model(scale * torch.randn(2, 4)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
dist.destroy_process_group()
