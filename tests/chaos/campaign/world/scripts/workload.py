"""The model and data that the scripts share. Each rank appends to `rank-R.txt`, until the step in LAST_STEP_FILE."""

import hashlib
import json
import os
import time
from pathlib import Path
from time import monotonic

import campaign_losses
import numpy as np
import torch
import torch.distributed as dist
from torch import nn

CONFIG = json.loads(Path("config.json").read_text())
LAST_STEP_FILE = Path(os.environ["LAST_STEP_FILE"])
FEATURES = 16
BATCH_SIZE = 2
MAX_STEPS = 10_000
PAUSE_S = 0.3  # in each step until the last is known, which leaves the cores to the spares
DAY_S = 86400

previous_s = monotonic()


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Linear(FEATURES, CONFIG["width"])
        self.second = nn.Linear(CONFIG["width"], FEATURES)

    def forward(self, x, labels):
        hidden = nn.functional.dropout(self.first(x), 0.1)
        return {"loss": campaign_losses.loss(self.second(hidden.tanh()), labels)}


class Samples(torch.utils.data.Dataset):
    def __init__(self):
        self.tokens = np.memmap("data/tokens.bin", dtype=np.uint8, mode="r")

    def __len__(self):
        return 2 * BATCH_SIZE * MAX_STEPS

    def __getitem__(self, index):
        start = index * (len(self.tokens) // len(self))
        x = torch.from_numpy(self.tokens[start : start + FEATURES].astype(np.float32)) / 128
        return {"x": x, "labels": x.sin()}


def checkpoints():
    """Return the script's own checkpoints, the oldest first."""
    return sorted(Path("out").glob("checkpoint-*"), key=lambda path: int(path.stem.split("-")[1]))


def is_save_due(step):
    return step == CONFIG["first_save"] or bool(CONFIG["save_every"] and step % CONFIG["save_every"] == 0)


def end_step(model, step):
    """Record the weights and any jump of the clock. Return whether this was the last step."""
    global previous_s
    local = [weight.to_local() if hasattr(weight, "to_local") else weight for weight in model.parameters()]
    digest = hashlib.sha256(b"".join(weight.detach().numpy().tobytes() for weight in local)).hexdigest()[:16]
    if not 0 <= monotonic() - previous_s < DAY_S:
        digest += "-after-a-clock-jump"
    previous_s = monotonic()
    with open(f"rank-{dist.get_rank()}.txt", "a") as results:
        results.write(f"{step} {digest}\n")
    if LAST_STEP_FILE.exists():
        return step >= int(LAST_STEP_FILE.read_text())
    time.sleep(PAUSE_S)
    return False
