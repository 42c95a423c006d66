"""Workload of sharded.py: a GPT under FSDP2, alone, with `dcp.async_save` at every step, or under Keepstep.

It pauses at the step number in the file `permit` of its folder. Each rank appends its steps to a file there, and
at the end a digest of its shard. Pauses do not affect the results.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import json
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

sys.path.append(str(Path(__file__).resolve().parents[2]))  # the repository root

import keepstep
from benchmarks.support.permit import pause

PAUSE_LIMIT_S = 600.0
HEAD_WIDTH = 64


class Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.attention_norm, self.mlp_norm = nn.LayerNorm(width), nn.LayerNorm(width)
        self.qkv, self.projection = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.mlp = nn.Sequential(nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))

    def forward(self, x: Tensor) -> Tensor:
        heads = self.qkv(self.attention_norm(x)).unflatten(-1, (3, -1, HEAD_WIDTH)).permute(2, 0, 3, 1, 4)
        attended = nn.functional.scaled_dot_product_attention(heads[0], heads[1], heads[2], is_causal=True)
        x = x + self.projection(attended.transpose(1, 2).flatten(2))
        return x + self.mlp(self.mlp_norm(x))


class Gpt(nn.Module):
    def __init__(self, vocabulary: int, context: int, width: int, layers: int) -> None:
        super().__init__()
        self.tokens, self.positions = nn.Embedding(vocabulary, width), nn.Embedding(context, width)
        self.blocks = nn.Sequential(*(Block(width) for _ in range(layers)))
        self.norm, self.head = nn.LayerNorm(width), nn.Linear(width, vocabulary, bias=False)

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.tokens(tokens) + self.positions(torch.arange(tokens.shape[1]))
        return self.head(self.norm(self.blocks(x)))


class AsyncSaves:
    """Saves at every step, alternating between two directories. A save first waits for the previous one."""

    def __init__(self, folder: Path, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        self._folder, self._model, self._optimizer = folder, model, optimizer
        group = dist.new_group(backend="gloo")  # its collectives run beside those of training
        assert isinstance(group, dist.ProcessGroup)
        self._group = group
        self._running: Any = None

    def save(self, step: int) -> None:
        self.wait()
        state = {"model": self._model.state_dict(), "optimizer": self._optimizer.state_dict()}
        path = self._folder / f"checkpoint{step % 2}"
        self._running = dcp.async_save(state, checkpoint_id=path, process_group=self._group)

    def wait(self) -> None:
        if self._running is not None:
            self._running.result(PAUSE_LIMIT_S)


def summary(model: nn.Module, optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    """Return the digest and size of this rank's parameters and optimizer state."""
    digest, size_bytes = hashlib.sha256(), 0
    for parameter in model.parameters():
        state = optimizer.state[parameter]
        for tensor in (parameter, *(state[key] for key in sorted(state))):
            part = getattr(tensor, "to_local", tensor.detach)().detach()
            digest.update(part.numpy().tobytes())
            size_bytes += part.nbytes
    parameters = sum(one.numel() for one in model.parameters())
    return {"digest": digest.hexdigest(), "state_bytes": size_bytes, "parameters": parameters}


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--system", choices=("plain", "async_save", "keepstep"), required=True)
    parser.add_argument("--folder", type=Path, required=True)
    for name in ("steps", "vocabulary", "context", "sequences", "width", "layers"):
        parser.add_argument(f"--{name}", type=int, required=True)
    args = parser.parse_args()

    run = keepstep.init(symmetric=True) if args.system == "keepstep" else None
    if run is None:
        dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = Gpt(args.vocabulary, args.context, args.width, args.layers)
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    for module in (*model.blocks, model):
        fully_shard(module, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-4, fused=True)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.steps)
    saves = AsyncSaves(args.folder, model, optimizer) if args.system == "async_save" else None
    if run is not None:
        run.protect(model=model, optimizer=optimizer, scheduler=scheduler)

    def write(**fields: Any) -> None:
        with (args.folder / f"rank{dist.get_rank()}.jsonl").open("a") as file:
            file.write(json.dumps(fields) + "\n")

    permit = args.folder / "permit"
    steps: Any = range(args.steps) if run is None else run.steps(until=args.steps)
    for step in steps:
        number, live = (step, True) if run is None else (step.number, run.live)
        if live:
            write(step=number, reached_s=time.monotonic())
            if saves is not None and int(permit.read_text()) <= number:
                saves.wait()  # it would slow the job whose turn is next
            write(step=number, waiting=True)
            pause(permit, number, PAUSE_LIMIT_S)
        with contextlib.nullcontext() if run is None else step:
            generator = torch.Generator().manual_seed(number * dist.get_world_size() + dist.get_rank())
            tokens = torch.randint(args.vocabulary, (args.sequences, args.context + 1), generator=generator)
            loss = nn.functional.cross_entropy(model(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten())
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.25)
            if live:
                write(step=number, loss=float(loss.item()).hex())
            if run is not None:
                run.report(loss=loss.item())
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        if saves is not None:
            saves.save(number)
    write(**summary(model, optimizer))
    if saves is not None:
        saves.wait()
    if run is None:
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
