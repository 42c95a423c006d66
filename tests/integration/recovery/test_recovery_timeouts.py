"""A timeout given on the command line reaches the workers."""

from __future__ import annotations

from pathlib import Path

from tests.integration import jobs

SCRIPT = """
import torch, keepstep
from keepstep.worker.session.timeouts import timeout_s

run = keepstep.init()
model = torch.nn.Linear(10, 10, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run.protect(model=model, optimizer=optimizer)
for step in run.steps(until=4):
    with step:
        model(torch.ones(10)).sum().backward()
        optimizer.step()
session = step.loop.session
assert timeout_s(session, "members") == 1800
workload = session.segment.workload
assert workload.state_bytes == 400 and workload.step_s > 0 and workload.startup_s > 0, workload
"""


def test_workers_get_the_setting_and_measure_their_workload(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    options = ("--timeouts", "members=30min", "--max-restarts", "0")
    job = jobs.run_job(tmp_path / "run", [str(script)], ranks=1, options=options)
    assert job.status == 0, job.output + job.worker_log()
