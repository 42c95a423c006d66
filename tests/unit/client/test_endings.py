"""How the commands show a job that was stopped or waits in a queue, and what they advise."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from keepstep.cli.main import run
from keepstep.client import queues
from keepstep.core.actions import Persist
from keepstep.core.causes import EndCause
from keepstep.core.events import StopRequested
from keepstep.core.origin import CONTROLLER, SUBMIT_KUBERNETES, SUBMIT_SLURM, JobOrigin
from keepstep.dashboard.documents import Documents
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import Ledger
from keepstep.platforms.kubernetes.api import JobsApi
from tests.unit.core.checkpointing_job import SPEC, training
from tests.unit.core.harness import of

SLURM = JobOrigin(command=SUBMIT_SLURM, slurm_job="7", slurm_restarts=1)
CTRL_C = StopRequested(signal="SIGINT")
SIGTERM = StopRequested(signal="SIGTERM")
RESUME = f"to resume in a new Slurm job, pass --checkpoint-dir {SPEC.directory}"
Show = Callable[..., str]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Work in a directory that is the whole PATH."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    queues._cached_state.cache_clear()


@pytest.fixture
def show(capsys: pytest.CaptureFixture[str]) -> Show:
    def output_of(*words: str) -> str:
        assert run([*words, "run"]) == 0
        return capsys.readouterr().out

    return output_of


def slurm_says(state: str, restarts: int, reason: str = "None") -> None:
    record = f"{state}|{reason}|{restarts}||0|N/A" if state else ""
    Path("squeue").write_text(f"#!/bin/sh\necho >> queries\necho '{record}'\n")
    Path("squeue").chmod(0o755)


def record_run(origin: JobOrigin, stop: StopRequested | None) -> None:
    """Write the ledger of a job that saves step 11, and then ends unless `stop` is None."""
    job = training(origin=origin, job="gpt")
    job.send(stop or SIGTERM)
    if stop is None or not stop.refusal:
        job.save(11)
    if stop is not None:
        job.advance_time(30)
    Path("run").mkdir()
    with Ledger(RunDirectory(Path("run")).ledger) as ledger:
        for entry in of(Persist, job.past):
            ledger.append(entry.kind, entry.body)


def banner() -> dict[str, Any]:
    return Documents(RunDirectory(Path("run"))).state()["protection"]


def test_interrupted_job_is_shown_as_stopped(show: Show) -> None:
    record_run(JobOrigin(), CTRL_C)
    why = "stopped by SIGINT; step 11 is saved, and the same command resumes from it"
    for text in (show("status"), show("report")):
        assert "stopped" in text.splitlines()[0] and "failed" not in text and why in text
    assert banner()["headline"] == "Stopped"
    assert "| stopped | not a failure" in show("guarantee", "report")
    show("report", "--html", "report.html")
    assert why in Path("report.html").read_text()


def test_json_of_an_interrupted_job_keeps_its_released_values(show: Show) -> None:
    record_run(JobOrigin(), CTRL_C)
    status = json.loads(show("status", "--json"))
    assert (status["state"], status["outcome"], status["exit_code"]) == ("failed", "stopped", 130)
    [row] = json.loads(show("guarantee", "report", "--json"))["incidents"]
    assert (row["outcome"], row["stopped"], row["cause"]) == ("lost", True, "operator")


def test_report_says_why_a_job_failed(show: Show) -> None:
    record_run(JobOrigin(), StopRequested(refusal="the port is in use"))
    assert "failed" in show("report").splitlines()[0] and ": the port is in use" in show("report")
    assert banner()["headline"] == "Failed"


def test_controller_needs_its_agents_to_resume(show: Show) -> None:
    record_run(JobOrigin(command=CONTROLLER), CTRL_C)
    assert "resumes from it once the agents are started again" in show("status")


@pytest.mark.parametrize("stop", [SIGTERM, None], ids=["preempted", "batch host lost"])
@pytest.mark.parametrize(
    "origin", [SLURM, JobOrigin(slurm_job="7", slurm_restarts=1)], ids=["submit", "srun"]
)
def test_job_in_slurms_queue_is_shown_as_requeued(
    show: Show, origin: JobOrigin, stop: StopRequested | None
) -> None:
    record_run(origin, stop)
    slurm_says("PENDING", 2, "Resources")
    for text in (show("status"), show("report")):
        assert "requeued" in text.splitlines()[0] and "to resume" not in text and "restart" not in text
        assert "Slurm job 7 was requeued (PENDING, Resources) and continues by itself" in text
    assert banner()["headline"] == "Requeued"


def test_time_limit_is_named_and_is_the_schedulers(show: Show) -> None:
    record_run(SLURM, StopRequested(signal="API", reason="the time limit is near", cause=EndCause.TIME_LIMIT))
    assert ": stopped because the time limit is near; step 11 is saved\n" in show("status")
    [row] = json.loads(show("guarantee", "report", "--json"))["incidents"]
    assert (row["cause"], row["counted"]) == ("scheduler", False)


@pytest.mark.parametrize("stop", [SIGTERM, None], ids=["saved", "cut off"])
@pytest.mark.parametrize(("state", "restarts"), [("CANCELLED", 1), ("CANCELLED", 2), ("TIMEOUT", 1), ("", 0)])
def test_slurm_job_that_has_ended_names_its_checkpoints(
    show: Show, stop: StopRequested | None, state: str, restarts: int
) -> None:
    record_run(SLURM, stop)
    slurm_says(state, restarts)
    text = show("status")
    assert text.endswith(f"Slurm job 7 has ended ({state or 'no longer listed'})\n{RESUME}\n")
    assert "same command" not in text


@pytest.mark.parametrize("state", [None, "RUNNING", "COMPLETING"])
def test_requeue_is_neither_claimed_nor_denied_unless_slurm_knows(show: Show, state: str | None) -> None:
    record_run(SLURM, SIGTERM)
    if state is not None:
        slurm_says(state, 1)
    assert "may be requeued: check that it has ended with squeue --job 7" in show("status")


def test_user_is_not_told_to_restart_the_controller_of_a_submitted_job(show: Show) -> None:
    record_run(SLURM, None)
    slurm_says("RUNNING", 1)
    assert "the job replaces its controller or requeues itself" in show("status")


def test_repeated_status_asks_slurm_once(show: Show, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queues, "CACHE_S", 1e18)
    record_run(SLURM, SIGTERM)
    slurm_says("PENDING", 2)
    assert show("status") == show("status")
    assert Path("queries").read_text() == "\n"


@pytest.mark.parametrize(
    ("state", "message"),
    [("PENDING", "has not started training yet (PENDING, Priority)"), ("CANCELLED", "has ended (CANCELLED)")],
)
def test_job_that_has_not_started_is_named(
    capsys: pytest.CaptureFixture[str], state: str, message: str
) -> None:
    Path("run/slurm").mkdir(parents=True)
    Path("run/slurm/7.sbatch").touch()
    slurm_says(state, 0, "Priority")
    assert run(["status", "run"]) == 2
    assert f"Slurm job 7 {message}" in capsys.readouterr().err


@pytest.mark.parametrize(("suspended", "shown"), [(True, "requeued"), (False, "stopped")])
def test_suspended_kubernetes_job_is_shown_as_requeued(
    show: Show, monkeypatch: pytest.MonkeyPatch, suspended: bool, shown: str
) -> None:
    jobs = {"gpt-nodes": {"spec": {"suspend": suspended}}}
    monkeypatch.setattr(JobsApi, "get", lambda self, name: jobs[name])
    record_run(JobOrigin(command=SUBMIT_KUBERNETES), SIGTERM)
    text = show("status")
    assert text.startswith(f"gpt  {shown}") and "same command" not in text
    assert ("continues by itself" in text) == suspended
