"""Writes its results in many ways, none of which tolerates a repetition. It ends in order on SIGTERM.

With --rotate, it keeps only its newest save. With --exit, its signal handler writes the results and exits.
"""

import atexit
import logging
import os
import shutil
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from marks import mark
from torch import nn

STEPS = 30
SAVE_EVERY = 4


class ConsoleCopy:
    def __init__(self, name):
        self.file = open(name, "w")  # noqa: SIM115

    def write(self, text):
        return self.file.write(text)

    def flush(self):
        self.file.flush()


def append(name, text):
    with open(name, "a") as file:
        file.write(text)


def save(step):
    folder = f"saves/step-{step}"
    if os.path.exists(folder):
        raise RuntimeError(f"{folder} exists")
    dist.barrier()
    if rank == 0:
        os.makedirs(folder)
    dist.barrier()
    with open(f"{folder}/rank-{rank}", "x") as file:
        file.write(repr(loss.item()))
    dist.barrier()
    if rank == 0 and "--rotate" in sys.argv:
        for name in os.listdir("saves"):
            if int(name.removeprefix("step-")) < step:
                shutil.rmtree(f"saves/{name}")


def write_results():
    if rank == 0:
        buffered.writelines(rows)
        os.mkdir("final")
        Path("final/step").write_text(str(step))


def on_sigterm(number, frame):
    signals.append(number)
    if "--exit" in sys.argv:
        signal.signal(number, signal.SIG_IGN)  # the launcher sends one too
        write_results()
        sys.exit(128 + number)


signals = []
signal.signal(signal.SIGTERM, on_sigterm)
rank = int(os.environ["RANK"])
atexit.register(append, f"exits-{rank}.txt", "exit\n")
dist.init_process_group("gloo")
logging.basicConfig(filename=f"train-{rank}.log", level=logging.INFO, format="%(message)s")
logging.getLogger().addFilter(lambda record: record.msg.startswith("step"))
shared = open("shared.csv", "a")  # noqa: SIM115
buffered = open("buffered.csv", "a")  # noqa: SIM115
written = open(f"written-{rank}.csv", "w")  # noqa: SIM115
sys.stdout = ConsoleCopy(f"console-{rank}.txt")
rows = []
torch.manual_seed(0)
model = nn.parallel.DistributedDataParallel(nn.Linear(8, 1))
optimizer = torch.optim.AdamW(model.parameters())
for step in range(1, STEPS + 1):
    loss = model(torch.randn(4, 8) + rank).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    row = f"{step},{rank},{loss.item()}\n"
    for turn in range(dist.get_world_size()):
        if turn == rank:
            print(row, end="", file=shared, flush=True)
        dist.barrier()
    print("step", step)
    rows.append(row)
    written.write(row)
    append(f"reopened-{rank}.csv", row)
    logging.info("step %d", step)
    if step % SAVE_EVERY == 0:
        save(step)
    mark("written")
    stops = torch.tensor(len(signals))
    dist.all_reduce(stops)
    if stops:
        break
if step % SAVE_EVERY:
    save(step)
write_results()
dist.destroy_process_group()
