"""A spare warms up for a stopped rank. It then takes that rank, or the job does not notice it."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.support.job import KEEPSTEP, Job
from tests.support.mock_service import mock_service

SCRIPT = str(Path(__file__).with_name("scripts") / "until_told.py")
SETUP_S = "8"


def results(folder):
    return [(folder / f"result-{rank}").read_text() for rank in range(2)]


def baseline(folder, layout):
    folder.mkdir()
    (folder / "hurry").touch()
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"]
    subprocess.run([*torchrun, "--nproc-per-node", "2", SCRIPT, layout], cwd=folder, check=True, timeout=300)
    return results(folder)


@contextlib.contextmanager
def running(folder, layout, *arguments, options=()):
    """Provide a job that trains with an idle spare. Afterwards, let it finish, and compare it with torchrun."""
    job = Job(folder / "run", folder / "console.txt", 150)
    flags = ["--nproc-per-node", "2", "--spares", "1", "--log-dir", str(job.run_dir), *options]
    command = [*KEEPSTEP, "run", *flags, SCRIPT, layout, SETUP_S, *arguments]
    job.launch(command, os.environ, cwd=folder)
    try:
        job.until(lambda: "found no state that the snapshots miss" in job.output, "the census")
        job.until(lambda: any(note.get("about") == "state" for note in job.ledger("note")), "the replicas")
        job.until(lambda: not job.status()["mirrors"]["uncovered_ranks"], "the mirrors")
        await_spare(job, 2)
        yield job
        (folder / "hurry").touch()
        assert job.exit_codes() == [0], job.output
    finally:
        job.process.terminate()
        job.process.wait()
    assert results(folder) == baseline(folder / "baseline", layout)


def await_spare(job, number):
    def is_idle():
        return any(
            (worker["worker"], worker["state"]) == (number, "warm") for worker in job.status()["workers"]
        )

    job.until(is_idle, f"spare worker {number}")


def process_of(job, number):
    return next(
        psutil.Process(worker["pid"]) for worker in job.status()["workers"] if worker["worker"] == number
    )


def oom_score(process):
    return int(Path(f"/proc/{process.pid}/oom_score_adj").read_text())


def await_recovery(job):
    [incident] = job.until(lambda: job.ledger("incident_closed"), "the recovery")
    assert incident["resolution"] == "rebuilt" and not incident["steps_lost"]
    return incident


@pytest.mark.parametrize("layout", ["ddp", "fsdp"])
def test_stopped_rank_is_replaced_by_the_spare_that_has_warmed_up_for_it(tmp_path, layout):
    with running(tmp_path, layout) as job:
        rank, spare = process_of(job, 1), process_of(job, 2)
        usual_score = oom_score(rank)
        rank.suspend()
        incident = await_recovery(job)
        assert incident["evidence"]["early_warm_up"] and incident["replacements"]["1"] == 2
        assert {oom_score(process) for process in (spare, *spare.children())} == {usual_score}
        [table] = [note for note in job.ledger("note") if note.get("about") == "state"]
        assert float(SETUP_S) <= table["workload"]["setup_s"] < table["workload"]["startup_s"]


def test_rank_that_returns_finds_the_job_as_it_was(tmp_path):
    with running(tmp_path, "ddp", options=["--max-restarts", "0"]) as job:
        rank, spare = process_of(job, 1), process_of(job, 2)
        written_ns = (tmp_path / "started-1").stat().st_mtime_ns
        rank.suspend()
        log = job.run_dir / "logs" / "worker-2.stdout"
        job.until(lambda: "rank 1 begins its setup" in log.read_text(), "the early warm-up")
        assert oom_score(spare) == 1000
        rank.resume()
        await_spare(job, 3)
        assert (tmp_path / "started-1").stat().st_mtime_ns == written_ns
    assert not job.ledger("incident")


def test_early_warm_up_ends_before_it_connects_to_a_service(tmp_path):
    with (
        mock_service() as service,
        running(tmp_path, "ddp", f"{service.url}/register", options=["--drill-interval", "0"]) as job,
    ):
        process_of(job, 1).suspend()
        job.until(lambda: "its early warm-up needed a service" in job.output, "the spare to exit")
        assert len(service.requests) == 2
        assert "early_warm_up" not in await_recovery(job)["evidence"]
        assert len(service.requests) == 2  # the replacement gets the recorded answer


def test_spare_that_has_got_the_rank_during_its_warm_up_may_use_a_service(tmp_path):
    with (
        mock_service() as service,
        running(tmp_path, "ddp", f"{service.url}/register", "late", options=["--drill-interval", "0"]) as job,
    ):
        rank = process_of(job, 1)
        rank.suspend()
        log = job.run_dir / "logs" / "worker-2.stdout"
        job.until(lambda: "rank 1 begins its setup" in log.read_text(), "the early warm-up")
        rank.kill()
        assert await_recovery(job)["replacements"] == {"1": 2}
        assert len(service.requests) == 2  # it connects, and gets the recorded answer
