"""A model-aware worker that repeats the script's setup changes no file that exists."""

from __future__ import annotations

import contextlib
import shutil
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from tests.integration.jobs import SCRIPT, environment, run_job
from tests.integration.paused_job import paused_job

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

KILL = "rank=0,step=8,at=forward"


def arguments(folder: Path, variant: str) -> list[str]:
    (folder / "files").mkdir(exist_ok=True)
    return [str(SCRIPT.with_name("setup_files.py")), str(folder / "files"), variant]


def contents(path: Path) -> object:
    if path.is_symlink():
        return path.readlink()
    if path.suffix == ".db":
        with contextlib.closing(sqlite3.connect(path)) as database:
            return database.execute("SELECT * FROM steps ORDER BY number").fetchall()
    if path.suffix == ".safetensors":
        return path.read_bytes()
    return torch.load(path) if path.suffix == ".pt" else path.is_dir() or path.read_text()


def files(folder: Path) -> dict[str, object]:
    return {str(path.relative_to(folder / "files")): contents(path) for path in (folder / "files").rglob("*")}


@pytest.fixture(scope="module")
def expected(tmp_path_factory: pytest.TempPathFactory) -> dict[str, object]:
    """The files that torchrun leaves."""
    folder = tmp_path_factory.mktemp("torchrun")
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    subprocess.run([*launcher, *arguments(folder, "plain")], env=environment(), check=True, timeout=200)
    return files(folder)


@pytest.mark.parametrize("options", [(), ("--preload", "torch")], ids=["started", "forked"])
def test_replacement_leaves_the_files_of_torchrun(options, expected, tmp_path: Path) -> None:
    job = run_job(
        tmp_path / "run", arguments(tmp_path, "early"), ranks=2, spares=1, faults=[KILL], options=options
    )

    assert job.status == 0 and len(job.ledger("incident_closed")) == 1, job.output
    found = files(tmp_path)
    assert found.pop("early.log") == "".join(f"step {number}\n" for number in range(12))
    assert found == expected


def test_replacement_that_a_shell_has_started_enters_the_sandbox_in_init(expected, tmp_path: Path) -> None:
    shell = ("--no-python", "sh", "-c", f'exec {sys.executable} "$@"', "sh")
    job = run_job(
        tmp_path / "run", arguments(tmp_path, "plain"), ranks=2, spares=1, faults=[KILL], options=shell
    )

    assert job.status == 0 and len(job.ledger("incident_closed")) == 1, job.output
    assert files(tmp_path) == expected


def test_replacement_can_use_a_folder_that_its_own_setup_has_named(tmp_path: Path) -> None:
    job = run_job(tmp_path / "run", arguments(tmp_path, "dated"), ranks=2, spares=1, faults=[KILL])

    assert job.status == 0, job.output
    assert len(list(tmp_path.glob("files/run-*"))) == 2
    assert [path.read_text() for path in tmp_path.glob("files/run-*/*")] == ["done"]


def test_hot_spare_overwrites_no_file(expected, tmp_path: Path) -> None:
    with paused_job(tmp_path, tuple(arguments(tmp_path, "hot")), ranks=2, spares=1) as job:
        job.ready("hot")
        job.resume()
        ended = job.finish()

    assert ended.status == 0, ended.output
    assert files(tmp_path) == expected


def test_resume_keeps_existing_files_and_gives_all_ranks_the_missing_ones(expected, tmp_path: Path) -> None:
    words = arguments(tmp_path, "plain")
    options = ("--checkpoint-dir", str(tmp_path / "saved"), "--checkpoint-every", "4steps")
    stop = ("--max-restarts", "0")
    faults = [f"rank={rank},step=11,at=forward" for rank in (0, 1)]
    first = run_job(tmp_path / "first", words, ranks=2, faults=faults, options=(*options, *stop))
    assert first.status != 0, first.output
    shutil.rmtree(tmp_path / "files/scratch")

    second = run_job(tmp_path / "second", words, ranks=2, options=options)

    assert second.status == 0 and "loading step" in second.output, second.output
    assert files(tmp_path) == expected
