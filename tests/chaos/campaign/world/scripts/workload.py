"""The model and data that the scripts share. Each rank appends to `rank-R.txt`, until the step in LAST_STEP_FILE.

Rank 0 also writes `results/`, in ways that tolerate no repetition. It ends in order on SIGTERM.
"""

import hashlib
import json
import os
import signal
import sys
import time
import urllib.request
from pathlib import Path
from time import monotonic

import campaign_losses
import numpy as np
import torch
import torch.distributed as dist
from torch import nn

CONFIG = json.loads(Path("config.json").read_text())
LAST_STEP_FILE = Path(os.environ["LAST_STEP_FILE"])
RUN_TAG = os.environ.get("RUN_TAG")  # differs in each launch, which must not stop a resume
SAVES_ARE_OFF = LAST_STEP_FILE.with_name("saves-are-off")
WATCHDOG_IS_ON = LAST_STEP_FILE.with_name("watchdog-is-on")
WATCHDOG_S = 20
FEATURES = 16
BATCH_SIZE = 2
MAX_STEPS = 10_000
PAUSE_S = 0.3  # in each step until the last is known, which leaves the cores to the spares
DAY_S = 86400

ROWS_PER_WRITE = 7
SAMPLE_EVERY_STEPS = 4

previous_s = monotonic()
os.makedirs("results", exist_ok=True)
table = open("results/table.csv", "a")  # noqa: SIM115 - on all ranks, until they end
rows = []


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
    is_regular = CONFIG["save_every"] and step % CONFIG["save_every"] == 0 and not SAVES_ARE_OFF.exists()
    return step == CONFIG["first_save"] or bool(is_regular)


def write_rows():
    table.writelines(rows)
    table.flush()
    rows.clear()


def write_results(step, *, is_last):
    rows.append(f"{step}\n")
    if step % SAMPLE_EVERY_STEPS == 0:
        os.mkdir(f"results/sample-{step}")
        Path(f"results/sample-{step}/text").write_text(str(step))
    if is_last or len(rows) == ROWS_PER_WRITE:
        write_rows()
    if is_last and step > CONFIG["first_save"]:
        write_summary("finished")


def write_summary(text):
    with open("results/summary", "x") as summary:
        summary.write(text)


def end_in_order(number, frame):
    signal.signal(number, signal.SIG_IGN)
    if dist.is_initialized() and dist.get_rank() == 0:
        write_rows()
        write_summary("stopped")
    sys.exit(128 + number)


signal.signal(signal.SIGTERM, end_in_order)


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
    if CONFIG["queue"]:
        with (
            urllib.request.urlopen(f"{CONFIG['queue']}/{dist.get_rank()}") as item,
            open(f"items-{dist.get_rank()}.txt", "a") as items,
        ):
            items.write(f"{step} {int(item.read())}\n")
    signal.alarm(WATCHDOG_S if WATCHDOG_IS_ON.exists() else 0)
    last_step = int(LAST_STEP_FILE.read_text()) if LAST_STEP_FILE.exists() else None
    is_last = last_step is not None and step >= last_step
    if dist.get_rank() == 0:
        write_results(step, is_last=is_last)
    if last_step is None:
        time.sleep(PAUSE_S)
    return is_last
