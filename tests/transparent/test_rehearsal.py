"""`keepstep rehearse` restarts all ranks of a healthy job, and compares the step that they repeat."""

import json
import subprocess

import pytest

from keepstep.client.job import status_of
from keepstep.exit_codes import EXIT_FAILED, EXIT_INCONCLUSIVE
from keepstep.ledger.rundir import RunDirectory
from tests.support.job import KEEPSTEP
from tests.support.waiting import wait_until
from tests.transparent.harness import Call, JobDescription, assert_continues, run_protected, shared_baseline

pytestmark = pytest.mark.timeout(900)
LAYOUTS = pytest.mark.parametrize("layout", ["ddp", "fsdp"])
TIMEOUT_S = 400


def job_of(*arguments, **more):
    return JobDescription("rehearsed.py", arguments, **{"spares": 0, "timeout_s": TIMEOUT_S, **more})


def rehearsed(folder, job, *exit_codes, is_exact=True):
    """Run the job with one rehearsal for each expected exit code. Returns its outcome and the last command's JSON."""
    results = []

    def rehearse(run_dir):
        for _ in exit_codes:
            wait_until(lambda: status_of(RunDirectory(run_dir))["can_rehearse"], 60, "protection", poll_s=0.5)
            words = [*KEEPSTEP, "rehearse", "--json", "--run", str(run_dir)]
            results.append(
                subprocess.run(words, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
            )

    outcome = run_protected(folder / "protected", job, [Call(4, rehearse, pace_s=0.7)])
    report = "".join(done.stderr for done in results) + outcome.describe()
    assert tuple(done.returncode for done in results) == exit_codes and outcome.exit_code == 0, report
    assert "NaN" not in outcome.console and "protection off" not in outcome.console, report
    assert not any(incident["steps_lost"] for incident in outcome.incidents), report
    if is_exact:
        assert_continues(shared_baseline(folder / "baseline", job), outcome)
    return outcome, json.loads(results[-1].stdout)


def assert_saves_and_agrees(folder, layout, ranks=2, nodes=1):
    job = job_of(
        layout, ranks=ranks, nodes=nodes, checkpoints=folder / "saved", options=["--max-restarts", "0"]
    )
    _, result = rehearsed(folder, job, 0)
    incident = result["incident"]
    comparison = incident["comparison"]
    assert 4 <= result["rehearsal"]["saved_step"] <= incident["target"]
    assert incident["cause"] == "rehearsal" and incident["restarted_in_place"] == list(range(ranks))
    assert comparison["result"] == "equal" and not incident["bit_exact"]
    assert comparison["batch_ranks"] == comparison["loss_ranks"] == comparison["gradient_ranks"] == ranks


@pytest.mark.parametrize(
    ("layout", "ranks", "nodes"), [("ddp", 2, 1), ("ddp", 1, 1), ("ddp", 2, 2), ("fsdp", 2, 2)]
)
def test_job_equals_its_baseline_after_a_rehearsal(tmp_path, layout, ranks, nodes):
    assert_saves_and_agrees(tmp_path, layout, ranks, nodes)


def test_rehearsal_can_be_repeated_beside_drills_and_nan_checks(tmp_path):
    outcome, result = rehearsed(tmp_path, job_of("ddp", spares=1, options=["--on-nan", "retry"]), 0, 0)
    assert result["rehearsal"]["number"] == 2 and "nothing is saved first" in outcome.console


def test_noisy_backward_gives_no_alarm(tmp_path):
    _, result = rehearsed(tmp_path, job_of("fsdp", "noisy"), 0, is_exact=False)
    assert result["incident"]["comparison"]["gradient_difference"] > 0
    assert "inexact_reason" not in result["incident"]


def test_hidden_state_makes_the_rehearsal_inexact(tmp_path):
    outcome, result = rehearsed(tmp_path, job_of("fsdp", "hidden"), EXIT_FAILED, is_exact=False)
    assert "clearly differs" in result["incident"]["inexact_reason"]
    assert "rehearsal 1 differed" in status_of(RunDirectory(outcome.run_dir))["verification"]["reason"]


@LAYOUTS
def test_kill_during_a_rehearsal_is_a_failure_that_costs_no_step(tmp_path, layout):
    job = job_of(layout, environment={"KEEPSTEP_FAULTS": json.dumps(["rank=1,step=4,at=transfer_target"])})
    _, result = rehearsed(tmp_path, job, EXIT_INCONCLUSIVE)
    assert (result["incident"]["cause"], result["incident"]["rank"]) == ("death", 1)


@pytest.mark.parametrize("nodes", [1, 2])
def test_refused_stash_cancels_the_rehearsal_without_an_incident(tmp_path, nodes):
    job = job_of("ddp", nodes=nodes, environment={"KEEPSTEP_MIRROR_MEMORY": "1KiB"})
    outcome, result = rehearsed(tmp_path, job, EXIT_INCONCLUSIVE, EXIT_INCONCLUSIVE)
    assert "no agent holds the tensors" in result["rehearsal"]["detail"] and not outcome.incidents
