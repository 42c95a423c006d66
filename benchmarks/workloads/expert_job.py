"""An unmodified script in which each rank trains its own expert, so its collectives are far smaller than its mirror.

Sleeps stand for a GPU's work. Each rank writes the times of its steps and a digest of its weights to `rank-R.json`.
"""

import argparse
import hashlib
import json
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

WIDTH = 512
TOKENS = 4


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--layers", type=int, required=True)
    parser.add_argument(
        "--forward-s", type=float, required=True, help="the backward pass takes twice as long"
    )
    options = parser.parse_args()

    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    layers = [nn.Linear(WIDTH, WIDTH) for _ in range(options.layers)]
    layers[0].weight.register_hook(lambda _: time.sleep(2 * options.forward_s))
    expert = nn.Sequential(*layers)
    optimizer = torch.optim.AdamW(expert.parameters(), lr=1e-4, fused=True)

    ends_s = []
    for _ in range(options.steps):
        tokens = torch.randn(TOKENS, WIDTH)
        dist.all_reduce(tokens)
        time.sleep(options.forward_s)
        nn.functional.mse_loss(expert(tokens), tokens).backward()
        optimizer.step()
        optimizer.zero_grad()
        ends_s.append(time.time())

    weights = nn.utils.parameters_to_vector(expert.parameters()).detach()
    result = {"ends_s": ends_s, "digest": hashlib.sha256(weights.numpy().tobytes()).hexdigest()}
    Path(f"rank-{dist.get_rank()}.json").write_text(json.dumps(result))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
