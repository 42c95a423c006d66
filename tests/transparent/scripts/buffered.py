"""Two shuffled streams: a buffer of 40 MB in a loader worker, and a Hugging Face stream that the rank reads itself.

Each writes a line to the standard error when it prepares certain samples, which shows what is read again.
"""

import importlib
import os
import random
import sys
import time
from types import SimpleNamespace

import datasets
import torch
import torch.distributed as dist
from datasets.packaged_modules.json.json import Json
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

STEPS, BATCH, WIDTH = 200, 4, 8
SAMPLE_S = 0.01
REPORTED_EVERY = 50
EARLY = (("image", 150), ("row", 100))
LATE_STEP = 90

# A busy machine makes saves look expensive, and this job is too short for their usual pauses.
if (copies := sys.modules.get("keepstep.transparent.loaders.copies")) is not None:
    copies.STALL_SHARE = copies.BACKGROUND_SHARE = 1.0
    importlib.import_module("keepstep.transparent.takeover.catch_up").MIN_REREADING_S = 0.0


def report_sleep(seconds):
    if seconds:
        os.write(
            2, b"slept at the end\n" if globals().get("step") == STEPS - 1 else b"slept while training\n"
        )


# The library sleeps for seconds when a stream of Parquet files is closed.
Json.SLEEP_ON_THREADS_SHUTDOWNS = True
datasets.iterable_dataset.time = SimpleNamespace(sleep=report_sleep)


def prepare(source, number):
    time.sleep(SAMPLE_S)
    if number % REPORTED_EVERY == 0:
        os.write(2, f"prepared {source} {number}\n".encode())
    # A drill's output is not kept. The lookup by name hides the step from what rewinds a dataset's variables.
    if (
        "--forbid-rereading" in sys.argv
        and (source, number) in EARLY
        and globals().get("step", 0) > LATE_STEP
    ):
        raise RuntimeError(f"the {source} {number} is read again")


class Images(IterableDataset):
    def __iter__(self):
        generator, buffer = random.Random(dist.get_rank()), []
        for number in range(10 * STEPS * BATCH):
            buffer.append({"key": number, "jpg": random.Random(number).randbytes(1000) * 1000})
            if len(buffer) == 40:
                prepare("image", number)
                yield torch.tensor(list(buffer.pop(generator.randrange(40))["jpg"][:WIDTH])) / 256


def tokenize(row):
    prepare("row", row["n"])
    return {"ids": [row["n"] * k % 17 for k in range(WIDTH + row["n"] % 2)]}


def pack(rows):
    tokens = [token for ids in rows["ids"] for token in ids]
    return {"x": [tokens[at : at + WIDTH] for at in range(0, len(tokens) - WIDTH + 1, WIDTH)]}


def main():
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.parallel.DistributedDataParallel(nn.Linear(WIDTH, 1))
    optimizer = torch.optim.Adam(model.parameters())
    parts = [
        datasets.load_dataset("json", data_files=f"rows-{part}.jsonl", split="train", streaming=True)
        for part in range(2)
    ]
    parts = [part.map(tokenize) for part in parts]  # this runs in the threads that read ahead
    rows = datasets.interleave_datasets(parts, [0.5, 0.5], seed=1).shuffle(
        seed=dist.get_rank(), buffer_size=20
    )
    rows = rows.map(pack, batched=True, batch_size=3, remove_columns=["n", "ids"])
    loaders = DataLoader(Images(), BATCH, num_workers=1), DataLoader(rows.with_format("torch"), BATCH)
    for number, images, text in zip(range(STEPS), *loaders, strict=False):
        globals()["step"] = number
        optimizer.zero_grad()
        model(torch.cat([images, text["x"] / 17])).sub(1).square().mean().backward()
        optimizer.step()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
