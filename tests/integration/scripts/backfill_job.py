"""A backfill job that trains a small network on Python source code, checkpoints on SIGTERM and resumes.

At the end it trains a second network without interruption, which must give the same result.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import json
import os
import signal
import sys
import time
from pathlib import Path

with contextlib.suppress(PermissionError):  # at the lowest priority, other tests would starve it
    os.setpriority(os.PRIO_PROCESS, 0, 0)

import torch
from torch import nn

STEPS, BATCH, CONTEXT, RATE, MOMENTUM = 200, 64, 8, 0.1, 0.9


class Training:
    """Predicts a byte from the previous eight. Avoids torch.optim, which takes a second to import."""

    def __init__(self) -> None:
        self.random = torch.Generator().manual_seed(1)
        torch.manual_seed(1)
        source = Path(argparse.__file__).read_bytes()
        self.text = torch.frombuffer(bytearray(source), dtype=torch.uint8).long()
        self.model = nn.Sequential(
            nn.Embedding(256, 16), nn.Flatten(), nn.Linear(16 * CONTEXT, 64), nn.ReLU(), nn.Linear(64, 256)
        )
        self.velocities = [torch.zeros_like(weight) for weight in self.model.parameters()]

    def step(self) -> float:
        at = torch.randint(len(self.text) - CONTEXT, (BATCH, 1), generator=self.random)
        words = self.text[at + torch.arange(CONTEXT + 1)]
        loss = nn.functional.cross_entropy(self.model(words[:, :-1]), words[:, -1])
        gradients = torch.autograd.grad(loss, list(self.model.parameters()))
        with torch.no_grad():
            for weight, velocity, gradient in zip(
                self.model.parameters(), self.velocities, gradients, strict=True
            ):
                weight -= RATE * velocity.mul_(MOMENTUM).add_(gradient)
        return loss.item()

    def save(self, path: Path, progress: dict[str, float]) -> None:
        state = {
            "model": self.model.state_dict(),
            "speeds": self.velocities,
            "random": self.random.get_state(),
        }
        torch.save({**state, "progress": progress}, path.with_suffix(".draft"))
        path.with_suffix(".draft").rename(path)

    def load(self, path: Path) -> dict[str, float]:
        state = torch.load(path)
        self.model.load_state_dict(state["model"])
        self.velocities = state["speeds"]
        self.random.set_state(state["random"])
        progress: dict[str, float] = state["progress"]
        return progress

    def weights(self) -> str:
        values = b"".join(value.numpy().tobytes() for value in self.model.state_dict().values())
        return hashlib.sha256(values).hexdigest()


def main(folder: Path) -> None:
    terminated: list[bool] = []
    signal.signal(signal.SIGTERM, lambda *_: terminated.append(True))
    torch.set_num_threads(1)
    training, saved = Training(), folder / "saved.pt"
    progress: dict[str, float] = {"step": 0, "runs": 0, "resumes_without_flag": 0}
    if saved.exists():
        progress = training.load(saved)
        progress["resumes_without_flag"] += os.environ.get("KEEPSTEP_RESUME") != "1"
    progress["runs"] += 1
    print("run", progress["runs"], "from step", progress["step"], flush=True)
    while progress["step"] < STEPS:
        loss = training.step()
        progress["step"] += 1
        while progress["runs"] == 1 and progress["step"] == STEPS // 2 and not terminated:
            time.sleep(0.01)  # the first run waits here to be evicted
        if terminated:
            training.save(saved, progress)
            sys.exit(0)
    another = Training()
    losses = [another.step() for _ in range(STEPS)]
    same = (training.weights(), loss) == (another.weights(), losses[-1])
    loss_decrease = losses[0] - losses[-1]
    (folder / "done.json").write_text(json.dumps({**progress, "same": same, "loss_decrease": loss_decrease}))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
