"""An exception on some ranks is retried once, and no recovery needs a survivor's interpreter."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.integration import jobs
from tests.support.checkpoints import assert_continues

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400), pytest.mark.usefixtures("prefork")]

SCRIPT = str(jobs.SCRIPT.with_name("node_faults.py"))
IMPATIENT = ("--timeouts", "stall=3")
both_modes = pytest.mark.parametrize("mode", ["transparent", "model-aware"])


@pytest.fixture
def run(tmp_path: Path, session_dir: Path):
    """Return a function that runs the script with faults, and compares a job that succeeds with the baseline."""

    def run_job(mode, layout, faults, *, status=0, spares=1, options=()):
        arguments = (SCRIPT, mode, layout)
        job = jobs.run_job(
            tmp_path / "run", arguments, ranks=2, spares=spares, options=options, env={"TEST_FAULTS": faults}
        )
        assert job.status == status, job.output
        if status == 0:
            jobs.assert_identical(jobs.reference(session_dir, arguments, 2), job)
        return job

    return run_job


def failures_of(job):
    return json.loads(jobs.keepstep("guarantee", "report", "--json", str(job.run_dir)))["incidents"]


@both_modes
def test_passing_exceptions_cost_no_step(run, mode):
    if mode == "transparent":
        job = run(mode, "ddp", "storage:1:7 handled_storage:0:14 loader:1:21")
    else:  # it restarts a loader's workers by itself
        job = run(mode, "fsdp", "storage:1:7 handled_storage:0:14 storage:1:21", spares=0)
    incidents = job.ledger("incident_closed")
    assert [(found["cause"], found["steps_lost"]) for found in incidents] == [("exception", 0)] * 3
    assert "in storage" in incidents[1]["evidence"]["traceback"]
    assert job.worker_log().count("the exit handler ran") == 2, job.output
    assert [failure["counted"] for failure in failures_of(job)] == [False] * 3


@both_modes
def test_recurring_exception_ends_the_job_with_its_exit_code(run, mode):
    job = run(mode, "ddp", "bad_batch:1:7:always", status=7)
    [end] = job.ledger("end")
    assert end["by"] == "script" and "worker 1 at step 7: ValueError" in end["reason"]
    assert "in bad_batch" in job.output.partition("the retry has failed")[2]
    assert job.output.count("Traceback (most recent call last)") == 1 and "ran twice" not in job.output
    assert "the exit handler ran" in job.output
    assert [failure["supported"] for failure in failures_of(job)] == [False]
    assert "1 incident, 7 steps lost" in job.output
    assert [failure["steps_lost"] for failure in failures_of(job)] == [7]


def test_steps_count_as_lost_if_a_job_ends_after_a_recovery(run):
    job = run("transparent", "ddp", "storage:1:4 bad_batch:0:9 bad_batch:1:9", status=7)
    assert "1 incident, 9 steps lost" in job.output


@pytest.mark.parametrize("faults", ["outage:1:0:always die:1:7", "outage:1:7:always storage:1:7"])
def test_model_aware_replacement_waits_for_storage(run, faults):
    job = run("model-aware", "ddp", faults, spares=0)
    assert job.output.count("trying again in") == 4, job.output


@pytest.mark.parametrize(
    ("mode", "layout", "faults"),
    [
        ("model-aware", "ddp", "bad_batch:1:7:always"),
        ("model-aware", "fsdp", "bad_batch:1:7:always"),
        ("model-aware", "fsdp", "die:1:7:always"),
        ("model-aware", "ddp", "storage:1:after-6"),
        ("transparent", "ddp", "storage:1:update-6"),
    ],
)
def test_job_that_is_given_up_resumes_from_its_last_step(tmp_path, session_dir, mode, layout, faults):
    arguments = (SCRIPT, mode, layout)
    shared = {"ranks": 2, "spares": 1, "options": ("--checkpoint-dir", str(tmp_path / "saved"))}
    failed = jobs.run_job(tmp_path / "failed", arguments, env={"TEST_FAULTS": faults}, **shared)
    assert failed.status != 0 and "step 7 is saved" in failed.output, failed.output
    assert [failure["steps_lost"] for failure in failures_of(failed)] == [0]
    on_no_rank = faults.replace(":1:", ":9:")  # the faults also select the optimizer's class
    resumed = jobs.run_job(
        tmp_path / "resumed", arguments, env={"TEST_FAULTS": on_no_rank, **jobs.OTHER_ARGUMENTS}, **shared
    )
    assert resumed.status == 0, resumed.output
    assert_continues(jobs.reference(session_dir, arguments, 2).reports, [resumed.reports], [7])


@pytest.mark.parametrize(
    ("mode", "faults", "status"),
    [
        ("transparent", "deliberate_exit:1:7", 7),
        ("transparent", "storage:0:7 storage:1:7", 1),
        ("transparent", "storage:1:update-7", 1),
        ("model-aware", "storage:1:after-7", 1),
    ],
)
def test_job_ends_without_a_retry(run, mode, faults, status):
    job = run(mode, "ddp", faults, status=status)
    assert not job.ledger("incident") and "the exit handler ran" in job.output, job.output


@both_modes
def test_survivor_that_holds_the_gil_restarts_from_its_mirror(run, mode):
    job = run(mode, "fsdp", "spin_with_gil:0:8 die:1:8", options=IMPATIENT)
    [incident] = job.ledger("incident_closed")
    assert (incident["restarted_in_place"], incident["steps_lost"]) == ([0], 0)


@pytest.mark.parametrize(("layout", "work"), [("ddp", "pause_with_gil"), ("fsdp", "compile_with_gil")])
def test_last_copy_and_busy_survivor_are_awaited(run, layout, work):
    job = run("transparent", layout, f"{work}:0:8 die:1:8", options=IMPATIENT)
    [incident] = job.ledger("incident_closed")
    assert "restarted_in_place" not in incident and incident["steps_lost"] == 0


def test_blocked_last_copy_rolls_back_to_a_checkpoint(run, tmp_path):
    saves = ("--checkpoint-dir", str(tmp_path / "saved"), "--checkpoint-every", "4steps")
    job = run("transparent", "ddp", "spin_with_gil:0:22 die:1:22", options=(*IMPATIENT, *saves))
    [incident] = job.ledger("incident_closed")
    assert incident["resolution"] == "rollback" and "checkpoint" in incident["evidence"]
