"""The model, data and step log shared by all training scripts of the comparison.

This module is imported by the training processes and is independent of the compared systems.
"""

from __future__ import annotations

import json
import os
import resource
import sysconfig
import time
from pathlib import Path

import torch
from torch import Tensor, nn

from benchmarks.comparison import shape
from benchmarks.comparison.shape import CONTEXT

SEED = 1
CHARACTERS, WIDTH, HEADS, LAYERS = 128, 256, 4, 6
TEXT_BYTES = 2_000_000

STEPS = int(os.environ.get("PEERS_STEPS", "0"))
BATCH = int(os.environ.get("PEERS_BATCH", shape.BATCH))
FOLDER = Path(os.environ.get("PEERS_FOLDER", "."))
SAVE_EVERY = int(os.environ.get("PEERS_SAVE_EVERY", "0"))  # steps between checkpoints
TIMEOUT_S = float(
    os.environ.get("PEERS_TIMEOUT_S", "1800")
)  # collective timeout; the default is PyTorch's for gloo

# Disable core dumps, which would delay recovery from SIGABRT. A piped core_pattern is suppressed only by a
# limit of exactly 1, not 0.
if resource.getrlimit(resource.RLIMIT_CORE)[1]:
    resource.setrlimit(resource.RLIMIT_CORE, (1, 1))


class GPT(nn.Module):
    """A decoder of 4.8 million parameters, without dropout."""

    def __init__(self) -> None:
        super().__init__()
        self.characters = nn.Embedding(CHARACTERS, WIDTH)
        self.positions = nn.Parameter(0.02 * torch.randn(CONTEXT, WIDTH))
        layer = nn.TransformerEncoderLayer(
            WIDTH, HEADS, 4 * WIDTH, dropout=0.0, activation="gelu", batch_first=True, norm_first=True
        )
        self.blocks = nn.TransformerEncoder(layer, LAYERS, nn.LayerNorm(WIDTH), enable_nested_tensor=False)
        self.head = nn.Linear(WIDTH, CHARACTERS, bias=False)
        self.register_buffer(
            "mask", nn.Transformer.generate_square_subsequent_mask(CONTEXT), persistent=False
        )

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.blocks(self.characters(x) + self.positions, mask=self.mask, is_causal=True)
        logits: Tensor = self.head(hidden)
        return logits


class Text:
    """The source of Python's standard library. A batch depends only on its step and shard."""

    def __init__(self) -> None:
        sources = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
        text = bytearray(b"".join(path.read_bytes() for path in sources)[:TEXT_BYTES])
        self._text = torch.frombuffer(text, dtype=torch.uint8).clamp(max=CHARACTERS - 1).long()

    def batch(self, step: int, shard: int) -> tuple[Tensor, Tensor]:
        """Return input and target characters, each of shape (BATCH, CONTEXT)."""
        choice = torch.Generator().manual_seed(SEED + 1000 * step + shard)
        at = torch.randint(len(self._text) - CONTEXT - 1, (BATCH, 1), generator=choice)
        windows = self._text[at + torch.arange(CONTEXT + 1)]
        return windows[:, :-1], windows[:, 1:]


class StepLog:
    """Logs one line per update that this process applied, with monotonic times.

    The file is opened for each line, because transparent mode would rewind an open file while it is being read.
    """

    def __init__(self) -> None:
        self._begun_s = 0.0

    def begin(self) -> None:
        self._begun_s = time.monotonic()

    def end(self, step: int, shard: int, loss: Tensor, counts: bool = True) -> None:
        """Log the step unless `counts` is False, as it is during warm-up."""
        if counts:
            line = [
                os.getpid(),
                step,
                shard,
                self._begun_s,
                time.monotonic(),
                float(loss.detach()).hex(),
                BATCH * CONTEXT,
            ]
            with (FOLDER / f"steps-{os.getpid()}.jsonl").open("a") as file:
                file.write(json.dumps(line) + "\n")
