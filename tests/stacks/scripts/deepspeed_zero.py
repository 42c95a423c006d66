"""DeepSpeed's ZeRO with two parameter groups, bf16 and its own checkpoints: `deepspeed_zero.py STAGE STEPS`."""

import os
import sys

import deepspeed
import torch
from torch import nn

from tests.stacks.scripts import whole_state
from tests.support.fused_adam import deepspeed_adam
from tests.transparent.scripts.marks import mark

STAGE, STEPS = map(int, sys.argv[1:])
IS_LARGE = "LARGE_GROUPS" in os.environ  # each then has a commit point of its own
WIDTH, HIDDEN = (2048, 4101) if IS_LARGE else (16, 257)
if STAGE == 3:
    HIDDEN -= 1  # it pads an odd size with uninitialized memory, which no drill repeats

deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it would be compiled, and would bypass gloo
deepspeed.init_distributed("gloo")
rank = torch.distributed.get_rank()
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(WIDTH, HIDDEN), nn.GELU(), nn.Dropout(0.1), nn.Linear(HIDDEN, WIDTH))
groups = [
    {"params": [model[0].weight, model[3].weight]},
    {"params": [model[0].bias, model[3].bias], "weight_decay": 0.0},
]
if IS_LARGE:
    groups = [{"params": list(model[layer].parameters())} for layer in (0, 3)]
if "FROZEN" in os.environ:
    groups[0]["params"].pop().requires_grad_(False)
config = {
    "train_micro_batch_size_per_gpu": 4,
    "gradient_accumulation_steps": 2,
    "gradient_clipping": 0.5,
    "bf16": {"enabled": True},
    "scheduler": {"type": "WarmupLR", "params": {"warmup_max_lr": 0.01, "warmup_num_steps": 10}},
    "zero_optimization": {
        "stage": STAGE,
        "reduce_bucket_size": 10_000,
        "allgather_bucket_size": 10_000,
        "stage3_param_persistence_threshold": 100,
        "sub_group_size": 1_000,
    },
}
optimizer = deepspeed_adam(groups) if "FUSED_ADAM" in os.environ else torch.optim.AdamW(groups)
engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)
torch.manual_seed(rank)
losses = []
for step in range(1, 2 * STEPS + 1):
    batch = torch.randn(4, WIDTH).bfloat16()
    loss = (engine(batch) - batch.flip(1)).float().square().mean()
    engine.backward(loss)
    mark("reduced")
    engine.step()
    losses.append(loss.item())
    if step % 2 == 0:
        whole_state.record(step // 2, whole_state.of_deepspeed, engine)
    if step == 2 * STEPS - 4:
        engine.save_checkpoint("saved")
        mark("saved")
with open(f"losses-{rank}.txt", "w") as file:
    file.write(f"{losses}\n")
