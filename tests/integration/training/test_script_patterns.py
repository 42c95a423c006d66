"""Common script patterns survive kills and a migration, or Keepstep reports that they cannot."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.jobs import SCRIPT, assert_identical, reference, run_cli_while_training, run_job
from tests.integration.paused_job import paused_job

pytestmark = [pytest.mark.integration, pytest.mark.timeout(240)]

# Some cases use three ranks, because with two, sums are order-independent and averaging is exact.
RANKS = {"modules": 3, "gradients": 3, "turns": 2, "loaders": 2, "compiled": 2, "sharded": 4}
# No spare warms up as rank 0, so each must change rank. At the first fault, the replicas have only the update
# left.
FAULTS = ("rank=0,step=9,at=gate", "rank=0,step=13,at=after_gate")


@pytest.mark.parametrize("pattern", RANKS)
def test_two_kills_and_a_migration_match_baseline(pattern: str, references: Path, tmp_path: Path) -> None:
    arguments, ranks = (str(SCRIPT.with_name("patterns.py")), pattern), RANKS[pattern]
    baseline = reference(references, arguments, ranks)
    with paused_job(tmp_path, arguments, ranks=ranks, spares=1, faults=FAULTS) as job:
        job.ready("hot")
        for held in (12, 16):
            job.permit.write_text(str(held))
            job.ready("hot", held=held)
        code, output = run_cli_while_training(job.run_dir, job.permit, held, "migrate", "--rank", "0")
        assert code == 0, output
        job.resume()
        ended = job.finish()
    assert_identical(baseline, ended)
    assert len(ended.ledger("generation")) == 4, ended.output
    assert ended.output.count("saved the model") == ended.output.count("closed the tracker") == 1


HEAD = """
import os, signal, torch, keepstep
run = keepstep.init()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
run.protect(model=model, optimizer=optimizer)
for step in run.steps(until=10):
"""
BLOCK = """
    with step:
        loss = model(torch.ones(2, 4)).square().sum()
        loss.backward(); run.report(loss=loss.item()); optimizer.step(); optimizer.zero_grad()
"""
SWAPPED = """
    with step.aside():
        model.module.weight.data.mul_(0.5)
        torch.distributed.barrier()
        if run.rank == 1 and step.number == 7 and not os.path.exists(os.environ.get("MARK", "/")):
            os.mkdir(os.environ["MARK"])
            os.kill(os.getpid(), signal.SIGKILL)
        torch.distributed.barrier()
        model.module.weight.data.mul_(2)
"""
ONE_MORE_GROUP = """
    if step.number == 5:
        optimizer.add_param_group({"params": [torch.zeros(1, requires_grad=True)]})
"""


def test_weights_modified_by_an_aborted_aside_are_not_trained_on(references: Path, tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(HEAD + SWAPPED + BLOCK)
    job = run_job(tmp_path / "run", [str(script)], ranks=2, spares=1, env={"MARK": str(tmp_path / "mark")})
    assert_identical(reference(references, [str(script)], 2), job)
    assert "model.module.weight has changed since the start of the interrupted step" in job.output
    assert job.ledger("incident_closed")[0]["steps_lost"] > 0


def test_late_parameter_group_disables_protection_but_training_continues(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(HEAD + ONE_MORE_GROUP + BLOCK)
    job = run_job(tmp_path / "run", [str(script)], ranks=1)
    assert job.status == 0, job.output
    assert "protection off: rank 0: worker 0: the optimizers' parameters changed" in job.output


@pytest.mark.parametrize("guard", ["True", "run.live", "step.number > 3 and run.live"])
def test_aside_of_a_warm_up_changes_no_file_whatever_its_guard(guard: str, tmp_path: Path) -> None:
    script, saved = tmp_path / "script.py", tmp_path / "saved"
    save = f"if {guard} and run.rank == 0: print(step.number, file=open({str(saved)!r}, 'a'), flush=True)"
    script.write_text(f"{HEAD}    with step.aside():\n        {save}{BLOCK}")
    job = run_job(tmp_path / "run", [str(script)], ranks=2, spares=1, faults=["rank=0,step=5,at=backward"])
    assert job.status == 0, job.output
    steps = list(map(int, saved.read_text().split()))
    assert steps == sorted(steps) and steps[-1] == 9
