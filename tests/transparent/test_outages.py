"""A storage outage costs no step, and a job that Keepstep gives up on can be continued."""

from __future__ import annotations

import contextlib
import dataclasses
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

from keepstep.exit_codes import EXIT_TEMPFAIL
from tests.support.waiting import wait_until
from tests.transparent.harness import (
    Call,
    JobDescription,
    Kill,
    Outcome,
    Stop,
    assert_continues,
    run_baseline,
    run_protected,
)
from tests.transparent.harness.commands import command

SMALL_ROWS = 64
LARGE_ROWS = 100_000  # 3 MB, of which Keepstep stores no copy
FAILED_ATTEMPTS = 4  # more than any other failure gets
MIGRATE = dataclasses.replace(command("migrate", "--rank", "1"), pace_s=5.0)


def job_with_data(folder: Path, arguments: str, rows: int = LARGE_ROWS, **options) -> JobDescription:
    (folder / "data").mkdir()
    for number in range(3):
        np.save(
            folder / f"data/shard-{number}.npy", np.random.default_rng(number).random((rows, 8), "float32")
        )
    return JobDescription(
        "reads_shards.py", [str(folder / "data"), *arguments.split()], unverified=".npy is missing", **options
    )


def remove_data(folder: Path) -> Call:
    return Call(4, lambda _: (folder / "data").rename(folder / "away"))


@contextlib.contextmanager
def data_returning(folder: Path, job: JobDescription) -> Iterator[None]:
    """Put the data back once the job in `folder / "protected"` has missed it several times."""
    outcome = Outcome(job, folder / "protected")
    has_ended = False

    def is_due() -> bool:
        with contextlib.suppress(FileNotFoundError):  # the job has yet to start
            return has_ended or outcome.console.count("trying again in") >= FAILED_ATTEMPTS
        return has_ended

    def restore() -> None:
        wait_until(is_due, job.timeout_s, "failed attempts")
        (folder / "away").rename(folder / "data")

    with ThreadPoolExecutor(1) as threads:
        restored = threads.submit(restore)
        try:
            yield
        finally:
            has_ended = True
        restored.result()
    assert outcome.console.count("trying again in") >= FAILED_ATTEMPTS, outcome.console


@pytest.mark.parametrize(
    ("arguments", "rows", "faults"),
    [
        pytest.param("--read steps", SMALL_ROWS, [], id="small files"),
        pytest.param("--read loader", LARGE_ROWS, [], id="wrapped error"),
        pytest.param("--read steps --fsdp", SMALL_ROWS, [], id="sharded"),
        pytest.param("--read mapped --fsdp", LARGE_ROWS, [Kill(6)], id="kill"),
        pytest.param("--read listed", LARGE_ROWS, [Kill(6)], id="empty listing"),
        pytest.param("--read before-init", LARGE_ROWS, [Kill(6), Kill(12)], id="before init"),
        pytest.param("--read mapped", LARGE_ROWS, [MIGRATE], id="migration"),
    ],
)
def test_outage_costs_no_step(tmp_path: Path, arguments: str, rows: int, faults: list) -> None:
    job = job_with_data(tmp_path, arguments, rows)
    baseline = run_baseline(tmp_path / "baseline", job)
    with data_returning(tmp_path, job):
        run = run_protected(tmp_path / "protected", job, [remove_data(tmp_path), *faults])
    assert_continues(baseline, run)
    assert {incident["steps_lost"] for incident in run.incidents} == {0}


@pytest.mark.parametrize("read", ["before-init", "mapped"])
def test_resume_waits_for_its_data(tmp_path: Path, read: str) -> None:
    job = job_with_data(tmp_path, f"--read {read}", checkpoints=tmp_path / "checkpoints")
    baseline = run_baseline(tmp_path / "baseline", job)
    first = run_protected(tmp_path / "first", job, [remove_data(tmp_path), Stop(8, number=signal.SIGTERM)])
    with data_returning(tmp_path, job):
        second = run_protected(tmp_path / "protected", job, after=first)
    assert_continues(baseline, first, second)


@pytest.mark.parametrize("layout", ["", "--fsdp"])
def test_outage_on_all_ranks_costs_no_step_with_checkpoints(tmp_path: Path, layout: str) -> None:
    job = job_with_data(
        tmp_path, f"--read steps --readers 01 {layout}", SMALL_ROWS, checkpoints=tmp_path / "checkpoints"
    )
    baseline = run_baseline(tmp_path / "baseline", job)
    with data_returning(tmp_path, job):
        run = run_protected(tmp_path / "protected", job, [remove_data(tmp_path)])
    assert_continues(baseline, run)
    assert {incident["steps_lost"] for incident in run.incidents} == {0}


def assert_resumes_without_loss(folder: Path, baseline: Outcome, failed: Outcome) -> None:
    assert "is saved, and the same command resumes" in failed.ledger("end")[0]["reason"], failed.describe()
    assert not any(incident["steps_lost"] for incident in failed.incidents)
    resumed = run_protected(folder / "resumed", failed.job, after=failed)
    assert_continues(baseline, failed, resumed)
    assert "no step was lost" in resumed.console


@pytest.mark.parametrize("ranks", ["1", "01"])
@pytest.mark.parametrize("layout", ["", "--fsdp"])
def test_job_is_saved_before_an_exception_ends_it(tmp_path: Path, layout: str, ranks: str) -> None:
    job = job_with_data(tmp_path, layout, checkpoints=tmp_path / "checkpoints")
    baseline = run_baseline(tmp_path / "baseline", job)
    for rank in ranks:
        (tmp_path / f"data/small-gpu-{rank}").touch()
    failed = run_protected(tmp_path / "failed", job)
    assert failed.exit_code == 1, failed.describe()
    for rank in ranks:
        (tmp_path / f"data/small-gpu-{rank}").unlink()
    assert_resumes_without_loss(tmp_path, baseline, failed)


def test_job_is_saved_before_a_long_outage_ends_it(tmp_path: Path) -> None:
    job = job_with_data(
        tmp_path, "--fsdp", options=("--timeouts", "setup=3"), checkpoints=tmp_path / "checkpoints"
    )
    baseline = run_baseline(tmp_path / "baseline", job)
    failed = run_protected(tmp_path / "failed", job, [remove_data(tmp_path), Kill(6)])
    assert failed.exit_code == EXIT_TEMPFAIL, failed.describe()
    (tmp_path / "away").rename(tmp_path / "data")
    assert_resumes_without_loss(tmp_path, baseline, failed)


def test_job_without_a_live_rank_is_saved_from_memory(tmp_path: Path) -> None:
    job = job_with_data(
        tmp_path, "--fsdp", options=("--timeouts", "setup=3"), checkpoints=tmp_path / "checkpoints"
    )
    baseline = run_baseline(tmp_path / "baseline", job)
    failed = run_protected(tmp_path / "failed", job, [remove_data(tmp_path), Kill(6, ranks=(0, 1))])
    assert failed.exit_code == EXIT_TEMPFAIL, failed.describe()
    (tmp_path / "away").rename(tmp_path / "data")
    assert_resumes_without_loss(tmp_path, baseline, failed)
