"""A transformer, by default with compiled FSDP2, that reports to support/stepped_job.py after each step."""

from __future__ import annotations

import argparse
import os
import time
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from benchmarks.workloads.turns import end_turn

VOCABULARY, BATCH, TOKENS, HEADS = 512, 4, 128, 4
CHECKPOINT = "checkpoint"


def build_model(width: int, layers: int, backend: str | None, device: str) -> nn.Module:
    """Compile and shard each block, and then shard the rest. Without a `backend`, use plain DDP."""
    blocks = [
        nn.TransformerEncoderLayer(width, HEADS, 4 * width, dropout=0.0, batch_first=True, norm_first=True)
        for _ in range(layers)
    ]
    if backend is None:
        plain = nn.Sequential(nn.Embedding(VOCABULARY, width), *blocks, nn.Linear(width, VOCABULARY))
        return nn.parallel.DistributedDataParallel(plain.to(device))
    compiled: list[Any] = [torch.compile(block, backend=backend, fullgraph=True) for block in blocks]
    model = nn.Sequential(nn.Embedding(VOCABULARY, width), *compiled, nn.Linear(width, VOCABULARY))
    mesh = init_device_mesh(device, (dist.get_world_size(),))
    for module in (*compiled, model):
        fully_shard(module, mesh=mesh)
    return model


def pause(options: argparse.Namespace, step: int, point: str) -> None:
    """Let the benchmark kill rank 1 here, if it has asked for that."""
    if f"{step}:{point}" in options.pause and dist.get_rank() == 1:
        end_turn(options.address, rank=1, step=step, is_paused=True)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("address")
    parser.add_argument("--width", type=int, required=True)
    parser.add_argument("--layers", type=int, required=True)
    layout = parser.add_mutually_exclusive_group(required=True)
    layout.add_argument("--backend", help="of torch.compile")
    layout.add_argument("--ddp", action="store_true", help="neither compile nor shard the model")
    parser.add_argument("--save-step", type=int, help="write a checkpoint after this step")
    parser.add_argument("--device", choices=("cpu", "cuda"), default="cpu")
    parser.add_argument("--setup", type=float, default=0.0, help="seconds that stand for loading a model")
    parser.add_argument("--pause", action="append", default=[], metavar="STEP:POINT")
    options = parser.parse_args()
    if options.device == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if options.device == "cuda" else "gloo")
    time.sleep(options.setup)
    torch.manual_seed(0)
    model = build_model(options.width, options.layers, options.backend, options.device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    step = 0
    if os.path.exists(CHECKPOINT):
        weights, moments = get_state_dict(model, optimizer)
        dcp.load({"model": weights, "optimizer": moments}, checkpoint_id=CHECKPOINT)
        set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=moments)
        step = options.save_step
    while True:
        step += 1
        choice = torch.Generator().manual_seed(1000 * step + dist.get_rank())
        tokens = torch.randint(VOCABULARY, (BATCH, TOKENS), generator=choice).to(options.device)
        pause(options, step, "forward")
        loss = nn.functional.cross_entropy(model(tokens).flatten(0, 1), tokens.roll(1, 1).flatten())
        pause(options, step, "backward")
        loss.backward()
        pause(options, step, "capture")
        optimizer.step()
        optimizer.zero_grad()
        if step == options.save_step:
            weights, moments = get_state_dict(model, optimizer)
            dcp.save({"model": weights, "optimizer": moments}, checkpoint_id=CHECKPOINT)
        end_turn(options.address, rank=dist.get_rank(), step=step, loss=loss.item())


if __name__ == "__main__":
    main()
