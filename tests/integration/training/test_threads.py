"""Asynchronous checkpoints stay consistent when a background thread communicates during training."""

from __future__ import annotations

from pathlib import Path

from tests.integration.jobs import run_job

SCRIPT = """
import sys
import torch, torch.distributed as dist, torch.distributed.checkpoint as dcp
import keepstep

run = keepstep.init()
savers = dist.new_group(backend="gloo")
torch.manual_seed(1)
net = torch.nn.Linear(64, 64)
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run.protect(model=model, optimizer=optimizer)
saved = []
for step in run.steps(until=60):
    with step.aside():
        if step.number % 20 == 10:
            sums = {"sum": net.weight.detach().sum(), "weight": net.weight.detach().clone()}
            saved.append(dcp.async_save(sums, checkpoint_id=f"{sys.argv[1]}/{step.number}", process_group=savers))
    with step:
        model(torch.ones(2, 64)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
for future in saved:
    future.result()
if run.rank == 0:
    for number in (10, 30, 50):
        read = {"sum": torch.zeros(()), "weight": torch.zeros(64, 64)}
        dcp.load(read, checkpoint_id=f"{sys.argv[1]}/{number}", no_dist=True)
        print("consistent:", bool(read["weight"].sum() == read["sum"]), flush=True)
"""


def test_async_checkpoint_is_saved_during_training(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    job = run_job(tmp_path / "run", [str(script), str(tmp_path / "saved")], ranks=2)
    assert job.status == 0, job.output + job.worker_log()
    assert job.output.count("consistent: True") == 3, job.output + job.worker_log()
