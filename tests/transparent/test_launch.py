"""How `keepstep run` chooses transparent mode, what it reports, and what happens without protection."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from keepstep.client.job import status_of
from keepstep.exit_codes import EXIT_UNPROTECTED
from keepstep.ledger.rundir import RunDirectory
from tests.support.waiting import wait_until
from tests.transparent.harness import (
    Call,
    JobDescription,
    Kill,
    Outcome,
    assert_equivalent,
    check,
    run_baseline,
    run_protected,
)


def keepstep(*words: str | Path) -> str:
    command = [sys.executable, "-m", "keepstep", *map(str, words)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    return " ".join(done.stdout.split())


def run(folder: Path, job: JobDescription, exit_code: int = 0) -> Outcome:
    outcome = run_protected(folder, job)
    assert outcome.exit_code == exit_code and not outcome.leftovers, outcome.describe()
    return outcome


def started_workers(outcome: Outcome) -> int:
    return sum(note["about"] == "worker" for note in outcome.ledger("note"))


@pytest.fixture(scope="module")
def baseline(tmp_path_factory: pytest.TempPathFactory) -> Outcome:
    return run_baseline(tmp_path_factory.mktemp("baseline"), JobDescription("small.py"))


def test_a_lost_node_is_recovered_and_reported_as_unverified(tmp_path: Path, baseline: Outcome) -> None:
    job = JobDescription(
        "small.py",
        nodes=2,
        volatile=["results/*"],
        options=("--drill-interval", "0"),
        unverified="drills are turned off",
    )
    seen = []

    def read_status(run_dir: Path) -> None:
        # The controller learns of a step only with the agents' next report.
        wait_until(lambda: status_of(RunDirectory(run_dir))["step"] >= 3, 60, "the report of step 3")
        seen.append(keepstep("status", "--run", run_dir))

    plan = [Call(3, read_status, pace_s=3), Kill(6, node=True)]
    outcome = run_protected(tmp_path, job, plan)
    assert_equivalent(replace(baseline, job=job), outcome)
    variables = json.loads((outcome.outputs / "results/1.json").read_text())
    assert [variables[name] for name in ("RANK", "GROUP_RANK", "LOCAL_RANK")] == ["1", "1", "0"]
    assert "transparent mode: the script calls init_process_group" in outcome.console
    assert "protection on transparent mode, unverified:" in seen[0]
    status = status_of(RunDirectory(outcome.run_dir))
    assert status["protection_mode"] == "transparent" and not status["verification"]["verified"]
    [incident] = outcome.incidents
    assert not incident["bit_exact"] and incident["unverified"]
    shown = keepstep("incidents", "show", "1", "--run", outcome.run_dir)
    assert f"unverified {incident['unverified']}" in shown and "not exact" not in shown
    guarantee = json.loads(keepstep("guarantee", "report", "--json", outcome.run_dir))
    assert (guarantee["total"]["failures"], guarantee["total"]["resolved"], guarantee["unverified"]) == (
        1,
        1,
        1,
    )
    keepstep("report", "--run", outcome.run_dir, "--html", tmp_path / "report.html")
    page = (tmp_path / "report.html").read_text()
    assert "transparent mode" in page and "recomputed, exactness unverified" in page


def test_a_replacement_has_the_lost_ranks_variables_and_a_silent_warm_up(
    tmp_path: Path, baseline: Outcome
) -> None:
    job = JobDescription(
        "small.py", options=["--require-protection"], environment={"CUDA_VISIBLE_DEVICES": "4,5,6"}
    )
    outcome = run_protected(tmp_path, job, [Kill(4, ranks=(0,))])
    assert_equivalent(baseline, outcome)
    assert "transparent mode" in outcome.console.splitlines()[0]
    assert outcome.console.count("] starting\n") == 1
    assert "[rank 0 | worker 2 | gen 1] finished with devices 6,5,4\n" in outcome.console


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        (["--no-transparent"], "--no-transparent is set"),
        (["--preload", "torch,tests.transparent.unknown_python"], "unknown layout"),
    ],
    ids=["turned off", "unknown interpreter"],
)
def test_without_transparent_mode_the_script_runs_as_under_torchrun(
    tmp_path: Path, baseline: Outcome, options: list[str], reason: str
) -> None:
    outcome = run(tmp_path, JobDescription("small.py", options=options))
    assert outcome.files() == baseline.files() and started_workers(outcome) == 2
    [notice] = [line for line in outcome.console.splitlines() if "runs unprotected" in line]
    assert reason in notice and not outcome.ledger("generation")


def test_a_wrapper_program_runs_unprotected_and_the_notice_says_why(tmp_path: Path) -> None:
    outcome = run(tmp_path, JobDescription("small.py", options=["--no-python", "sh", "-c", "true"]))
    assert "a spare would repeat the side effects of sh" in outcome.console and started_workers(outcome) == 2


def test_an_uncopyable_variable_is_named_and_training_continues(tmp_path: Path, baseline: Outcome) -> None:
    seen = []
    plan = [Call(3, lambda run_dir: seen.append(status_of(RunDirectory(run_dir))["protection"]))]
    outcome = run_protected(tmp_path / "allowed", JobDescription("small.py", ["hash"]), plan)
    assert_equivalent(baseline, outcome)
    assert not seen[0]["on"] and "main().digest" in seen[0]["reason"]
    required = JobDescription("small.py", ["hash"], options=["--require-protection"])
    outcome = run(tmp_path / "required", required, EXIT_UNPROTECTED)
    assert "main().digest" in outcome.ledger("end")[0]["reason"]


def test_a_script_that_never_trains_ends_normally(tmp_path: Path, baseline: Outcome) -> None:
    outcome = run(tmp_path, JobDescription("small.py", ["inference"]))
    assert outcome.files() == baseline.files() and not outcome.incidents
    assert "warning" not in outcome.console


def test_a_death_before_the_first_step_restarts_all_ranks_outside_the_sandbox(
    tmp_path: Path, baseline: Outcome
) -> None:
    outcome = run(tmp_path, JobDescription("small.py", ["crash"], options=["--max-restarts", "1"]))
    assert outcome.files() == baseline.files()
    assert outcome.weights(0, "exit")[-1:] == baseline.weights(0, "exit")
    assert [incident["resolution"] for incident in outcome.incidents] == ["restarted_in_setup"]


def test_init_in_an_imported_module_gives_model_aware_mode(tmp_path: Path) -> None:
    outcome = run(tmp_path, JobDescription("imports_init.py", options=["--require-protection"]))
    assert status_of(RunDirectory(outcome.run_dir))["protection_mode"] == "model-aware"


@pytest.mark.parametrize("mistake", ["bad-update", "bad-collective"])
def test_an_error_in_a_wrapped_call_is_attributed_to_the_script(tmp_path: Path, mistake: str) -> None:
    outcome = run(tmp_path, JobDescription("small.py", [mistake], options=["--max-restarts", "0"]), 1)
    assert outcome.ledger("end")[0]["reason"].startswith("the script failed in rank")


def test_a_restore_that_differs_continues_as_inexact(tmp_path: Path, baseline: Outcome) -> None:
    outcome = run_protected(tmp_path, JobDescription("small.py", ["stubborn"]), [Kill(5)])
    assert outcome.exit_code == 0 and outcome.weights(1, "exit") == baseline.weights(1, "exit"), (
        outcome.describe()
    )
    [incident] = outcome.incidents
    assert not incident["bit_exact"] and "main().scale" in incident["inexact_reason"]


def test_a_rank_that_leaves_early_gets_fitting_advice(tmp_path: Path) -> None:
    outcome = run_protected(tmp_path, JobDescription("small.py", ["leave"], spares=0))
    assert outcome.exit_code not in (0, None), outcome.describe()
    assert "the script has ended on this rank while other ranks" in outcome.console


def test_a_process_group_that_pytorch_initializes_itself_is_protected(tmp_path: Path) -> None:
    check(tmp_path, JobDescription("mesh_only.py"), [Kill(5)])
