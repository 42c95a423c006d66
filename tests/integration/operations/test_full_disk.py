"""A run directory without room: what is lost is output and bookkeeping, never the training."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.integration.jobs import run_job
from tests.integration.launched import FAKE, TWO_AND_A_SPARE, Launched, assert_nothing_is_left
from tests.support.disks import tiny_disk

pytestmark = [pytest.mark.integration, pytest.mark.timeout(180)]

STEPS, FULL, KILLED, ROOM = 90, 30, 50, 70
SCRIPT = f"""
import contextlib, os, pathlib, signal, time, torch, keepstep
run = keepstep.init()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run.protect(model=model, optimizer=optimizer)
filler, killed = pathlib.Path(os.environ["FILLER"]), pathlib.Path(os.environ["KILLED"])
for step in run.steps(until={STEPS}):
    if run.live and run.rank == 0 and filler.parent.exists():
        if step.number == {FULL}:
            with filler.open("wb", buffering=0) as file, contextlib.suppress(OSError):
                while True:
                    file.write(bytes(4096))
        elif step.number == {ROOM}:
            filler.unlink()
    with step:
        if run.live and run.rank == 1 and step.number == {KILLED} and not killed.exists():
            killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        loss = model(torch.ones(2, 4)).square().sum()
        loss.backward()
        run.report(loss=loss.item())
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(0.02)
    print("rank", run.rank, "did step", step.number, "." * 100, flush=True)
run.finish(lambda: print("weights", model.module.weight.sum().item(), flush=True))
"""


@pytest.fixture
def tiny_run_dir(tmp_path: Path) -> Iterator[Path]:
    with tiny_disk(tmp_path / "tiny", "3m") as place:
        yield place


def test_a_script_that_prints_and_reports_outlives_a_full_disk_and_a_death_on_it(
    tmp_path: Path, tiny_run_dir: Path
) -> None:
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    weights = []
    for run_dir, filler, killed in (
        (tiny_run_dir / "run", tiny_run_dir / "filler", tmp_path / "killed"),
        (tmp_path / "undisturbed", tmp_path / "nowhere" / "filler", tmp_path),
    ):
        env = {"FILLER": str(filler), "KILLED": str(killed)}
        job = run_job(run_dir, [str(script)], ranks=2, spares=1, env=env)
        assert job.status == 0, job.output + job.worker_log()
        said = (run_dir / "logs" / "worker-0.stdout").read_text()
        weights.append(said.splitlines()[-1])
        if run_dir.parent == tiny_run_dir:
            assert "the ledger cannot be written" in job.output and "training goes on" in job.output
            assert "bytes are missing here: the disk was full" in said
            assert f"did step {FULL - 1} " in said and f"did step {KILLED} " not in said
    assert weights[0] == weights[1] and weights[0].startswith("weights")


def test_a_full_disk_under_the_ledger_is_said_aloud_and_training_goes_on(
    launch: Callable[..., Launched], tiny_run_dir: Path
) -> None:
    job = launch(*TWO_AND_A_SPARE, str(FAKE), "--steps", "300", run_dir=tiny_run_dir)
    job.until(job.training)
    logs = list((tiny_run_dir / "logs").iterdir())
    assert logs, "of all three workers, once they are there"
    for log in logs:  # a page for each: a script that cannot print ends by itself
        with log.open("ab") as file:
            file.write(b"\n")
    filler = os.open(tiny_run_dir / "filler", os.O_WRONLY | os.O_CREAT)
    with contextlib.suppress(OSError):
        while True:
            os.write(filler, bytes(4096))
    os.close(filler)
    # Pages of the log that exist already may still take an entry or two.
    for victim in (1, 2):
        job.until(job.training)
        job.worker(victim).kill()
        line = f"worker {victim} was ended by SIGKILL"
        job.until(lambda line=line: line in job.said)  # type: ignore[misc]
    assert job.end() == 0
    assert "the ledger cannot be written" in job.said and "training goes on" in job.said
    assert_nothing_is_left(job)
