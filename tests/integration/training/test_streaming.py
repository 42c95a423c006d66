"""Jobs that read streams and Accelerate's loaders see every sample once, in baseline order, despite failures."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from keepstep.exit_codes import EXIT_RECOVERY_FAILED
from tests.integration.jobs import (
    SCRIPT,
    FinishedJob,
    assert_identical,
    environment,
    keepstep,
    reference,
    run_cli_while_training,
    run_job,
)
from tests.integration.paused_job import paused_job

pytestmark = [pytest.mark.integration, pytest.mark.timeout(240)]

STREAMING = str(SCRIPT.with_name("streaming.py"))
EXAMPLE = Path(__file__).parents[3] / "examples" / "finetune.py"
SAMPLES = 400


@pytest.fixture(autouse=True)
def preload_libraries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KEEPSTEP_PRELOAD", "torch,accelerate,datasets")


def bit_exact_flags(job: FinishedJob) -> list[bool]:
    incidents = json.loads(keepstep("incidents", "--json", "--run", str(job.run_dir)))
    assert not any(incident["steps_lost"] for incident in incidents), job.output
    return [incident["bit_exact"] for incident in incidents]


def assert_each_sample_once_per_epoch(job: FinishedJob) -> None:
    epochs: tuple[list[float], list[float]] = ([], [])
    for rank in (0, 1):
        steps = job.reports.counted(rank)
        for step, line in steps.items():
            ids = [value for name, value in line.values.items() if name.startswith("id_")]
            epochs[2 * step // len(steps)].extend(ids)
    assert sorted(epochs[0]) == sorted(epochs[1]) == list(range(SAMPLES))
    assert epochs[0] != epochs[1]


def test_cursors_match_accelerates_own_iterators(tmp_path: Path) -> None:
    script = str(SCRIPT.with_name("prepared_loaders.py"))
    job = run_job(tmp_path / "run", [script], ranks=2, env={"KEEPSTEP_DISABLE": "1"})
    assert job.status == 0, job.output
    assert "all cases match" in job.output


# With a prepared loader, step 33 is the short last step of the first epoch.
FAULTS = {
    "dispatcher": ("rank=1,step=5,at=between", "rank=0,step=33,at=forward", "rank=0,step=45,at=after_gate"),
    "shard": ("rank=1,step=33,at=backward", "rank=1,step=34,at=gate", "rank=0,step=45,at=forward"),
    "torchdata": ("rank=1,step=7,at=forward", "rank=0,step=25,at=between", "rank=1,step=40,at=update"),
}


@pytest.mark.parametrize("kind", FAULTS)
def test_warm_spares_recover_three_failures(kind: str, references: Path, tmp_path: Path) -> None:
    job = run_job(tmp_path / "run", (STREAMING, kind), ranks=2, spares=1, faults=FAULTS[kind])
    assert_identical(reference(references, (STREAMING, kind), 2), job)
    assert_each_sample_once_per_epoch(job)
    assert bit_exact_flags(job) == [True] * 3, job.output
    assert ("omits its shuffle buffer" in job.worker_log()) == (kind == "dispatcher")


@pytest.mark.parametrize("kind", FAULTS)
def test_job_survives_failure_and_migration(kind: str, references: Path, tmp_path: Path) -> None:
    readiness = "hot" if kind == "torchdata" else "warm"  # Accelerate reads RANK from the environment
    arguments = (STREAMING, kind, "--symmetric") if readiness == "hot" else (STREAMING, kind)
    with paused_job(tmp_path, arguments, ranks=2, faults=("rank=0,step=9,at=forward",)) as job:
        job.ready(readiness)
        job.permit.write_text("12")
        job.ready(readiness, held=12)
        code, output = run_cli_while_training(job.run_dir, job.permit, 12, "migrate", "--rank", "0")
        assert code == 0, output
        job.resume()
        ended = job.finish()
    assert_identical(reference(references, arguments, 2), ended)
    assert len(ended.ledger("generation")) == 3, ended.output


def test_hot_spare_with_another_ranks_shard_is_replaced(references: Path, tmp_path: Path) -> None:
    arguments = (STREAMING, "fixed-shard", "--symmetric")
    with paused_job(tmp_path, arguments, ranks=2, faults=("rank=0,step=9,at=forward",)) as job:
        job.ready("hot")
        job.resume()
        ended = job.finish()
    assert_identical(reference(references, arguments, 2), ended)
    assert "and cannot become rank 0" in ended.worker_log()


def test_failure_at_the_exit_after_break_is_recovered(tmp_path: Path) -> None:
    """The replacement fetches one more batch, which needs the survivor's broadcast."""
    arguments = (STREAMING, "dispatcher", "--break-at", "6")
    job = run_job(tmp_path / "run", arguments, ranks=2, spares=1, faults=["rank=1,step=6,at=gate"])
    assert job.status == 0, job.output
    assert len(job.ledger("generation")) == 2, job.output


def test_unrepeatable_stream_is_not_reported_bit_exact(tmp_path: Path) -> None:
    job = run_job(
        tmp_path / "run", (STREAMING, "unseeded"), ranks=2, spares=1, faults=["rank=1,step=4,at=gate"]
    )
    assert job.status == 0, job.output
    assert bit_exact_flags(job) == [False]
    assert "the script does not repeat itself" in job.output


def test_stream_whose_position_is_lost_ends_the_job(tmp_path: Path) -> None:
    arguments = (STREAMING, "reordered", "--switch", str(tmp_path / "switch"))
    job = run_job(tmp_path / "run", arguments, ranks=2, spares=1, faults=["rank=1,step=4,at=gate"])
    assert job.status == EXIT_RECOVERY_FAILED, job.output
    assert "did not repeat its first" in job.output and "such as a loader's position" in job.output
    assert {line.worker for line in job.reports.lines[1]} == {1}


@pytest.mark.timeout(600)
def test_finetuning_example_is_identical_after_three_kills() -> None:
    kills = ("rank=1,step=3,at=forward", "rank=0,step=4,at=backward", "rank=1,step=5,at=gate")
    command = [sys.executable, "-m", "keepstep", "prove", "--json", *(f"--kill={kill}" for kill in kills)]
    done = subprocess.run(
        [*command, str(EXAMPLE), "--steps", "6", "--context", "16"],
        env=environment(KEEPSTEP_PRELOAD="torch,accelerate,datasets,transformers.models.gpt2.modeling_gpt2"),
        capture_output=True,
        text=True,
        timeout=580,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    proof = json.loads(done.stdout)
    assert proof["identical"]
    assert proof["suspects"] == []
    assert proof["committed_steps_lost"] == 0
    assert [incident["bit_exact"] for incident in proof["incidents"]] == [True] * 3
