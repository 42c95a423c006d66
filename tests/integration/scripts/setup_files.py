"""A model-aware script that guards none of its writes. Its arguments are the output folder and a variant."""

import contextlib
import logging
import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import time
from pathlib import Path

os.chdir(sys.argv[1])
variant = sys.argv[2]
if variant == "early":  # before Keepstep is imported, and before the process has a rank
    logging.basicConfig(filename="early.log", filemode="w", level=logging.INFO, format="%(message)s")

import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402
from safetensors.torch import save_file  # noqa: E402

import keepstep  # noqa: E402

run = keepstep.init(backend="gloo", symmetric=variant == "hot")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
run.protect(model=model, optimizer=optimizer)

metrics = database = None
if run.rank == 0:
    shutil.rmtree("saves", ignore_errors=True)
    os.makedirs("saves")
    os.makedirs("scratch/data", exist_ok=True)
    Path("scratch/config.json").write_text("{}")
    subprocess.run(
        "echo a b > scratch/data/vocabulary && ln -sf config.json scratch/link", shell=True, check=True
    )
    save_file({"table": torch.ones(2)}, "scratch/table.safetensors")  # it bypasses the C library
    Path("starting").write_text("the loop removes this")
    metrics = open("metrics.csv", "w", buffering=1)  # noqa: SIM115
    print("step", file=metrics)
    database = sqlite3.connect("steps.db")
    database.create_function("twice", 1, lambda number: 2 * number)
    database.execute("CREATE TABLE IF NOT EXISTS steps (number PRIMARY KEY)")
    if variant == "dated":
        folder = Path(tempfile.mkdtemp(prefix="run-", dir="."))
if variant == "hot":
    while not run.live and not os.path.exists("saves/5.pt"):  # so that the job has results to lose
        time.sleep(0.05)
    Path("latest.txt").write_text("setup")
else:
    dist.barrier()
    assert Path("scratch/data/vocabulary").read_text() == "a b\n"

for step in run.steps(until=12):
    with step.aside():
        if run.rank == 0 and step.number % 5 == 0:
            torch.save({"step": step.number}, "best.pt")
            torch.save({"step": step.number}, f"saves/{step.number}.pt")
            Path(f"saves/{step.number - 5}.pt").unlink(missing_ok=True)
        if run.rank == 0 and step.number == 3:
            os.remove("starting")
            Path("latest.txt").write_text("trained")
        # The hot spare must have run its setup before the job ends.
        while variant == "hot" and Path("../permit").read_text() in ("", str(step.number)):
            time.sleep(0.05)
    with step:
        model(torch.ones(2, 4)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if metrics and database:
            print(step.number, file=metrics)
            logging.info("step %s", step.number)
            with contextlib.closing(database.cursor()) as cursor, database:
                cursor.execute("INSERT OR REPLACE INTO steps VALUES (twice(?))", (step.number,))
if variant == "dated":
    run.finish(lambda: (folder / "final.txt").write_text("done"))
