"""DeepSpeed's ZeRO-2 with bf16 and Trainer's two groups: `zero_job.py WIDTH`. Each rank writes its mirror's traffic."""

from __future__ import annotations

import gc
import json
import sys
from pathlib import Path

import deepspeed
import torch
from torch import nn

from keepstep.worker.mirror.transport.client import MirrorWriter

SETTLED, MEASURED = 5, 6  # steps; the latter are a whole period of the rolling snapshot
LAYERS = 4


def acknowledged_bytes() -> int:
    """Return the size of all entries that this rank has sent to its mirror."""
    (writer,) = (found for found in gc.get_objects() if type(found) is MirrorWriter)
    if not writer.wait(writer.drop(()), timeout_s=60):
        raise RuntimeError(f"the mirror does not answer: {writer.reason}")
    return writer.sent_bytes


def main(width: int) -> None:
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it would be compiled, and bypass gloo
    deepspeed.init_distributed("gloo")
    rank, ranks = torch.distributed.get_rank(), torch.distributed.get_world_size()
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(width, width) for _ in range(LAYERS)))
    gradient_bytes = sum(parameter.nbytes for parameter in model.parameters()) // ranks
    groups: list[dict[str, object]] = [
        {"params": [layer.weight for layer in model]},
        {"params": [layer.bias for layer in model], "weight_decay": 0.0},
    ]
    config = {
        "train_micro_batch_size_per_gpu": 2,
        "gradient_clipping": 1.0,
        "bf16": {"enabled": True},
        "zero_optimization": {"stage": 2, "reduce_bucket_size": width**2},
    }
    engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(groups), config=config)
    torch.manual_seed(rank)
    sent_bytes = []
    for steps in (SETTLED, MEASURED):
        for _ in range(steps):
            engine.backward(engine(torch.randn(2, width).bfloat16()).float().square().mean())
            engine.step()
        sent_bytes.append(acknowledged_bytes())
    traffic = {"step_bytes": (sent_bytes[1] - sent_bytes[0]) / MEASURED, "gradient_bytes": gradient_bytes}
    Path(f"traffic-{rank}.json").write_text(json.dumps(traffic))


if __name__ == "__main__":
    main(int(sys.argv[1]))
