"""DeepSpeed with its C++ optimizer: `deepspeed_offload.py STAGE GROUPS STEPS`. In stage 0, the ranks are replicas."""

import sys

import deepspeed
import torch
from deepspeed.ops.adam import DeepSpeedCPUAdam
from torch import nn

from tests.stacks.scripts import whole_state
from tests.transparent.scripts.marks import mark

STAGE, GROUPS, STEPS = map(int, sys.argv[1:])
WIDTH = 16
HIDDEN = 256  # ZeRO-3 pads an odd size with uninitialized memory, which a drill takes for other gradients

deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it would be compiled, and would bypass gloo
deepspeed.init_distributed("gloo")
rank = torch.distributed.get_rank()
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(WIDTH, HIDDEN), nn.GELU(), nn.Dropout(0.1), nn.Linear(HIDDEN, WIDTH))
groups = [
    {"params": list(model.parameters())[index::GROUPS], "weight_decay": 0.1 * index}
    for index in range(GROUPS)
]
# In single precision, so that the losses show a difference in the weights' last bits.
config = {"train_micro_batch_size_per_gpu": 4, "gradient_clipping": 0.5}
if STAGE:
    config["zero_optimization"] = {
        "stage": STAGE,
        "offload_optimizer": {"device": "cpu"},
        "reduce_bucket_size": 10_000,
        "allgather_bucket_size": 10_000,
    }
optimizer = DeepSpeedCPUAdam(groups, lr=0.01, betas=(0.9, 0.9995))
engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)
torch.manual_seed(rank)
losses = []
for step in range(1, STEPS + 1):
    batch = torch.randn(4, WIDTH)
    loss = (engine(batch) - batch.flip(1)).square().mean()
    engine.backward(loss)
    mark("reduced")
    engine.step()
    losses.append(loss.item())
    whole_state.record(step, whole_state.of_deepspeed, engine)
with open(f"losses-{rank}.txt", "w") as file:
    file.write(f"{losses}\n")
