"""A small DDP job whose steps wait for a shuffled stream, for `benchmarks.support.late_recovery`.

Preparing a sample takes 4 ms. The job writes a line to its standard error when a save of a buffer begins or ends.
"""

from __future__ import annotations

import argparse
import itertools
import os
import random
import tarfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, IterableDataset

from benchmarks.workloads.turns import end_turn
from keepstep.transparent.loaders import copies

SAMPLE_S = 0.004
BATCH = 8
WIDTH = 16
BUFFERED_ROWS = 1000
BUFFERED_IMAGES = 500


def tokenize(row: dict[str, str]) -> dict[str, list[int]]:
    time.sleep(SAMPLE_S)
    return {"ids": list(row["text"].encode())}


def pack(rows: dict[str, list[list[int]]]) -> dict[str, list[list[int]]]:
    tokens = list(itertools.chain.from_iterable(rows["ids"]))
    return {"ids": [tokens[start : start + WIDTH] for start in range(0, len(tokens) - WIDTH + 1, WIDTH)]}


def collate(rows: list[dict[str, list[int]]]) -> torch.Tensor:
    return torch.tensor([row["ids"] for row in rows]) / 256


def text_loader(data: Path, rank: int) -> DataLoader[Any]:
    """Interleave, shuffle and pack two Parquet files with Hugging Face `datasets`, in the rank itself."""
    import datasets

    parts = [
        datasets.load_dataset("parquet", data_files=str(file), split="train", streaming=True)
        for file in sorted(data.glob(f"text-{rank}-*.parquet"))
    ]
    stream = datasets.interleave_datasets(parts, [0.6, 0.4], seed=0).shuffle(
        seed=0, buffer_size=BUFFERED_ROWS
    )
    stream = stream.map(tokenize, remove_columns="text").map(pack, batched=True, batch_size=BATCH)
    return DataLoader(stream, BATCH, collate_fn=collate)


class TarImages(IterableDataset[dict[str, list[int]]]):
    """Reads a tar file over and over through a shuffle buffer, and decodes afterwards, as WebDataset does."""

    def __init__(self, file: Path) -> None:
        self.file = file

    def samples(self) -> Iterator[dict[str, Any]]:
        while True:
            with open(self.file, "rb") as stream, tarfile.open(fileobj=stream, mode="r|") as archive:
                for member in archive:
                    yield {"key": member.name, "jpg": archive.extractfile(member).read()}  # type: ignore[union-attr]
                    archive.members = []  # type: ignore[attr-defined]

    def __iter__(self) -> Iterator[dict[str, list[int]]]:
        generator = random.Random(time.time())
        buffer = []
        for sample in self.samples():
            buffer.append(sample)
            if len(buffer) == BUFFERED_IMAGES:
                time.sleep(SAMPLE_S)
                yield {"ids": list(buffer.pop(generator.randrange(len(buffer)))["jpg"][:WIDTH])}


def report_saves() -> None:
    """Write the Unix times at which a capture of a buffer begins, and at which the agents have it."""
    charge, answer = copies.CopySchedule.charge, copies._answer

    def report_charge(schedule: copies.CopySchedule, started_s: float) -> None:
        os.write(2, f"save began {time.time() - time.monotonic() + started_s}\n".encode())
        charge(schedule, started_s)

    def report_answer(offer: copies.CopyOffer, upload: copies.CopyUpload) -> None:
        answer(offer, upload)
        os.write(2, f"save {'failed' if upload.failure else 'ended'} {time.time()}\n".encode())

    copies.CopySchedule.charge = report_charge  # type: ignore[method-assign, assignment]
    copies._answer = report_answer


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("address")
    parser.add_argument("pipeline", choices=("text", "images"))
    parser.add_argument("data", type=Path)
    options = parser.parse_args()
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(WIDTH, WIDTH))
    optimizer = torch.optim.AdamW(model.parameters())
    if options.pipeline == "text":
        loader = text_loader(options.data, rank)
    else:
        loader = DataLoader(TarImages(options.data / "images.tar"), BATCH, num_workers=1, collate_fn=collate)
    for step, batch in enumerate(loader, start=1):
        model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        end_turn(options.address, rank=rank, step=step)


# A loader worker that is not forked, as by default from Python 3.14 on, runs only this file's top level.
report_saves()
if __name__ == "__main__":
    main()
