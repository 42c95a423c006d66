"""`keepstep rehearse` restarts all ranks of a healthy job, and compares the step that they repeat."""

import json
import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from keepstep.client.job import status_of
from keepstep.exit_codes import EXIT_FAILED, EXIT_INCONCLUSIVE, EXIT_RECOVERY_FAILED
from keepstep.ledger.rundir import RunDirectory
from tests.support.job import KEEPSTEP
from tests.support.waiting import wait_until
from tests.transparent.harness import (
    Call,
    JobDescription,
    Kill,
    assert_continues,
    run_protected,
    shared_baseline,
)
from tests.transparent.harness.job import SCRIPTS

pytestmark = pytest.mark.timeout(900)
LAYOUTS = pytest.mark.parametrize("layout", ["ddp", "fsdp"])
TIMEOUT_S = 400
FAILING_STASH = """
import os
if os.environ["RANK"] == "1":
    from keepstep.transparent.step_retry import StepRetry
    StepRetry._keep_state = lambda *_: bytearray(1 << 62)
"""


def job_of(*arguments, **more):
    return JobDescription("rehearsed.py", arguments, **{"spares": 0, "timeout_s": TIMEOUT_S, **more})


def rehearsed(folder, job, *exit_codes, is_exact=True, meanwhile=lambda run_dir: None, then=()):
    """Run the job with one rehearsal for each expected exit code. Returns its outcome and the last command's JSON."""
    results = []

    def rehearse(run_dir):
        for _ in exit_codes:
            wait_until(lambda: status_of(RunDirectory(run_dir))["can_rehearse"], 60, "protection", poll_s=0.5)
            words = [*KEEPSTEP, "rehearse", "--json", "--run", str(run_dir)]
            with ThreadPoolExecutor(1) as threads:
                disturbance = threads.submit(meanwhile, run_dir)
                done = subprocess.run(words, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
            disturbance.result()
            results.append(done)

    outcome = run_protected(folder / "protected", job, [Call(4, rehearse, pace_s=0.7), *then])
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


def test_hidden_state_fails_the_rehearsal_and_ends_the_job_after_its_save(tmp_path):
    job = job_of("fsdp", "hidden", checkpoints=tmp_path / "checkpoints")
    outcome = run_protected(tmp_path / "protected", job, [Call(4, rehearse_once, pace_s=0.7)])
    assert outcome.exit_code == EXIT_RECOVERY_FAILED, outcome.describe()
    [incident] = outcome.incidents
    assert incident["comparison"]["result"] == "different" and not incident["steps_lost"], outcome.describe()
    assert "rehearsal 1 failed" in outcome.console


def rehearse_once(run_dir):
    wait_until(lambda: status_of(RunDirectory(run_dir))["can_rehearse"], 60, "protection", poll_s=0.5)
    words = [*KEEPSTEP, "rehearse", "--run", str(run_dir)]
    done = subprocess.run(words, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert done.returncode == EXIT_FAILED, done.stdout + done.stderr


def kill_successor(run_dir):
    def restoring_pids():
        workers = status_of(RunDirectory(run_dir))["workers"]
        return [row["pid"] for row in workers if (row["rank"], row.get("activity")) == (1, "restoring")]

    [pid] = wait_until(restoring_pids, TIMEOUT_S, "the restart", poll_s=0.1)
    os.kill(pid, signal.SIGKILL)


@LAYOUTS
def test_kill_during_a_rehearsal_is_a_failure_that_costs_no_step(tmp_path, layout):
    _, result = rehearsed(tmp_path, job_of(layout), EXIT_INCONCLUSIVE, meanwhile=kill_successor)
    assert (result["incident"]["cause"], result["incident"]["rank"]) == ("death", 1)


def test_mirrors_continue_after_a_rank_has_canceled(tmp_path):
    script = tmp_path / "failing_stash.py"
    script.write_text(FAILING_STASH + (SCRIPTS / "rehearsed.py").read_text())
    job = JobDescription(script, ["fsdp"], spares=0, timeout_s=TIMEOUT_S)
    outcome, result = rehearsed(tmp_path, job, EXIT_INCONCLUSIVE, then=[Kill(30, ranks=(0,))])
    assert "rank 1: its tensors cannot be stashed (MemoryError" in result["rehearsal"]["detail"]
    assert [incident["cause"] for incident in outcome.incidents] == ["death"]


@pytest.mark.parametrize("nodes", [1, 2])
def test_refused_stash_cancels_the_rehearsal_without_an_incident(tmp_path, nodes):
    job = job_of("ddp", nodes=nodes, environment={"KEEPSTEP_MIRROR_MEMORY": "1KiB"})
    outcome, result = rehearsed(tmp_path, job, EXIT_INCONCLUSIVE, EXIT_INCONCLUSIVE)
    assert "no agent holds the tensors" in result["rehearsal"]["detail"] and not outcome.incidents
