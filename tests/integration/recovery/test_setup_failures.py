"""A rank that dies while the others build their model causes a logged restart of all ranks."""

from __future__ import annotations

from pathlib import Path

from tests.integration.jobs import run_job

SCRIPT = """
import os, pathlib, signal, sys
import torch, keepstep

run = keepstep.init()
died = pathlib.Path(sys.argv[1])
if run.rank == 1 and not died.exists():
    died.touch()
    os.kill(os.getpid(), signal.SIGKILL)  # the others wait for it in DDP's first broadcast
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run.protect(model=model, optimizer=optimizer)
for step in run.steps(until=5):
    with step:
        model(torch.ones(2, 4)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
print(f"rank {run.rank} finished", flush=True)
"""


def test_death_before_the_model_is_built_unblocks_and_restarts_all_ranks(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    job = run_job(tmp_path / "run", [str(script), str(tmp_path / "died")], ranks=2, spares=1)
    assert job.status == 0, job.output + job.worker_log()
    logs = "".join(path.read_text() for path in (tmp_path / "run" / "logs").glob("*.stdout"))
    assert logs.count("finished") == 2, logs
    assert "restarting all ranks" in job.output, job.output
