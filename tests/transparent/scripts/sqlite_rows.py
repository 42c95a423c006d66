"""Both ranks write a row per step into one SQLite database: rank 0 connects each time, and rank 1 holds a cursor."""

import contextlib
import sqlite3
import time
from pathlib import Path

import torch
import torch.distributed as dist

from tests.transparent.scripts.marks import mark

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.Adam(model.parameters())
if rank == 1:
    held = sqlite3.connect("runs.db", timeout=60)
    held.row_factory = sqlite3.Row
    held.create_function("doubled", 1, lambda value: 2 * value)
    held.execute("pragma journal_mode = wal")
    held.execute("create table if not exists metrics(rank, step, loss, time, primary key (rank, step))")
    cursor = held.cursor()
dist.barrier()
for step in range(36):
    loss = model(torch.randn(2, 4)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if rank == 0:
        with contextlib.closing(sqlite3.connect("runs.db", timeout=60)) as database, database:
            database.execute("insert into metrics values(0, ?, ?, ?)", (step, loss.item(), time.time()))
    else:
        cursor.execute("insert into metrics values(1, ?, doubled(?), ?)", (step, loss.item(), time.time()))
        held.commit()
    mark("committed")
dist.barrier()
if rank == 1:
    rows = held.execute("select rank, step, loss from metrics order by step, rank")
    Path("rows.txt").write_text("".join(f"{dict(row)}\n" for row in rows))
