"""Trains on a stream whose state cannot be copied, so that a restore reads its epoch again.

The files in the folder `--told` change the pace of the processes that start after them: `slow` makes a sample take
SLOW_S, and `stuck` makes one block.
"""

import argparse
import datetime
import hashlib
import itertools
import multiprocessing
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

parser = argparse.ArgumentParser()
parser.add_argument("--source", choices=["workers", "persistent", "spawned", "datasets"], default="workers")
parser.add_argument("--epochs", type=int, nargs="+", required=True, help="the steps of each")
parser.add_argument("--told", required=True)
parser.add_argument("--timeout", type=float, default=600)
parser.add_argument("--events", action="store_true", help="note each sample and step in events-RANK.log")
parser.add_argument("--device", default="cpu")
options = parser.parse_args()
log = open(f"events-{os.environ['RANK']}.log", "ab", buffering=0) if options.events else None  # noqa: SIM115

# A stream in the rank gives four samples a step, and each of two loader workers one.
SAMPLE_S, SLOW_S = (0.01, 0.04) if options.source == "datasets" else (0.02, 0.15)
STUCK_AT = 30


def is_told(word):
    return os.access(os.path.join(options.told, word), os.F_OK)


def note(event):
    """The owner is the process that runs the rank."""
    owner = multiprocessing.parent_process().pid if get_worker_info() else os.getpid()
    if log is not None:
        log.write(f"{event} {owner}\n".encode())


def samples(seed):
    """A hash object is native, so no snapshot can hold this generator."""
    worker = get_worker_info()
    digest = hashlib.sha256(f"{seed} {worker and worker.id}".encode())
    is_slow = is_told("slow")
    is_stuck = is_told("stuck")
    for number in itertools.count():
        time.sleep(SLOW_S if is_slow and is_told("slow") else SAMPLE_S)
        while is_stuck and number == STUCK_AT:
            time.sleep(1)
        digest.update(b"more")
        note("sample")
        yield {"x": [value / 256 for value in digest.digest()[:4]]}


class Corpus(IterableDataset):
    def __init__(self):
        self.seed = ""

    def __iter__(self):
        return samples(self.seed)


def collate(rows):
    return torch.tensor([row["x"] for row in rows])


def main():
    uses_gpu = options.device == "cuda"
    if uses_gpu:
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group(
        "nccl" if uses_gpu else "gloo", timeout=datetime.timedelta(seconds=options.timeout)
    )
    rank = dist.get_rank()
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4).to(options.device))
    optimizer = torch.optim.AdamW(model.parameters())
    if options.source != "datasets":
        dataset = Corpus()
        loader = DataLoader(
            dataset,
            batch_size=2,
            num_workers=2,
            collate_fn=collate,
            pin_memory=uses_gpu,
            persistent_workers=options.source == "persistent",
            multiprocessing_context="spawn" if options.source == "spawned" else None,
        )
    else:
        import datasets

        dataset = datasets.IterableDataset.from_generator(samples, gen_kwargs={"seed": str(rank)})
        dataset = dataset.shuffle(seed=0, buffer_size=4)
        loader = DataLoader(dataset, batch_size=4, collate_fn=collate)
    for epoch, steps in enumerate(options.epochs):
        if options.source != "datasets":
            dataset.seed = f"{rank} {epoch}"
        else:
            dataset.set_epoch(epoch)
        for _, batch in zip(range(steps), loader, strict=False):
            model(batch.to(options.device, non_blocking=True)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            note("step")
    if options.source == "datasets":
        Path(f"position-{rank}.txt").write_text(repr(dataset.state_dict()))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
