"""The overhead and the loss that users see for an unmodified script."""

import json

import pytest

from keepstep.cli.main import run
from keepstep.client.job import status_of
from keepstep.ledger.rundir import RunDirectory
from tests.support.step_reports import read_reports
from tests.transparent.harness import JobDescription, Kill, check
from tests.transparent.harness.drills import Drills

SCRIPT = """
import torch
torch.distributed.init_process_group("gloo")
torch.manual_seed(rank := torch.distributed.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
losses = [0.0] * 24
for step in range(24):
    for _ in range(2):
        loss = model(torch.randn(100, 8)).square().mean() / 2
        loss.backward()
        losses[step] += loss.item()
    optimizer.step()
    optimizer.zero_grad()
with open(f"losses-{rank}.txt", "w") as file:
    print(*losses, file=file)
"""


def test_job_shows_its_loss_and_each_cause_of_overhead(tmp_path):
    (script := tmp_path / "train.py").write_text(SCRIPT)
    job = JobDescription(script, options=("--redundancy", "mirror"))
    outcome = check(tmp_path, job, [Drills(), Kill(20, ranks=(0,))])

    for rank in (0, 1):
        expected = [float(word) for word in (outcome.outputs / f"losses-{rank}.txt").read_text().split()]
        reports = read_reports(outcome.run_dir).counted(rank)
        assert len(reports) >= 23  # the kill may take a step's report with it
        assert all(report.charted_loss == pytest.approx(expected[step]) for step, report in reports.items())
    status = status_of(RunDirectory(outcome.run_dir))
    overhead = status["overhead"]
    assert all(0 < overhead["by_cause"][cause] < 1 for cause in ("snapshot", "mirror", "drill")), overhead
    assert "keepstep: overhead: " in outcome.console

    estimate = tmp_path / "cost.json"
    assert run(["cost", "--gpus", "64", "--ledger", str(outcome.run_dir), "--json", str(estimate)]) == 0
    inputs = json.loads(estimate.read_text())["inputs"]
    without_drills = overhead["added"] - overhead["added_by_cause"]["drill"]
    assert inputs["overhead"] == pytest.approx(without_drills, abs=0.0021)
    assert inputs["recovery_h"] == pytest.approx(status["incident"]["total_s"] / 3600)
    assert inputs["local_mirrors"], "the job has only one node"
