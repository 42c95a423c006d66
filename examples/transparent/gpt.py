"""Train a small GPT with DDP on the source of Python's standard library, on the CPU or with --gpu.

torchrun --nproc-per-node 4 examples/transparent/gpt.py
"""

from __future__ import annotations

import argparse
import os
import sysconfig
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

VOCABULARY, CONTEXT, WIDTH, BATCH = 128, 64, 160, 4


class GPT(nn.Module):
    """A decoder of 1.3 million parameters that predicts the next character."""

    def __init__(self) -> None:
        super().__init__()
        self.characters = nn.Embedding(VOCABULARY, WIDTH)
        self.positions = nn.Embedding(CONTEXT, WIDTH)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, batch_first=True, norm_first=True, bias=False)
            for _ in range(4)
        )
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, VOCABULARY))

    def forward(self, text: Tensor) -> Tensor:
        hidden = self.characters(text) + self.positions.weight
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT, text.device)
        for block in self.blocks:
            hidden = block(hidden, mask, is_causal=True)
        return self.head(hidden)


def standard_library_text() -> Tensor:
    paths = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))[:50]
    text = bytearray().join(path.read_bytes() for path in paths)
    return torch.frombuffer(text, dtype=torch.uint8) % VOCABULARY


def main() -> None:
    parser = argparse.ArgumentParser(description="Train a small GPT with DDP.")
    parser.add_argument("--steps", type=int, default=80)
    parser.add_argument("--pause", type=float, default=0.0, help="seconds to sleep after each step")
    parser.add_argument("--gpu", action="store_true", help="train on GPUs, with deterministic kernels")
    arguments = parser.parse_args()
    device = torch.device("cpu")
    if arguments.gpu:
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
        torch.use_deterministic_algorithms(True)
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if arguments.gpu else "gloo")
    rank = dist.get_rank()
    torch.manual_seed(rank)  # for batches and dropout; DDP starts every rank from rank 0's weights
    windows = standard_library_text().unfold(0, CONTEXT + 1, CONTEXT)
    model = DistributedDataParallel(GPT().to(device))
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3, fused=True)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, arguments.steps)
    for step in range(arguments.steps):
        batch = windows[torch.randint(len(windows), (BATCH,))].long().to(device)
        loss = nn.functional.cross_entropy(model(batch[:, :-1]).flatten(0, 1), batch[:, 1:].flatten())
        print(f"rank {rank} step {step} loss {loss.item()}")
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        time.sleep(arguments.pause)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
