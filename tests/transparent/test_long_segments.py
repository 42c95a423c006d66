"""A job with recurring long steps is verified only by a drill that repeats one."""

import dataclasses

import pytest

from keepstep.client.job import status_of
from keepstep.ledger.rundir import RunDirectory
from tests.support.waiting import wait_until
from tests.transparent.harness import Call, JobDescription, Kill, run_protected
from tests.transparent.harness.checks import assert_equivalent
from tests.transparent.harness.drills import drill_results
from tests.transparent.harness.runs import run_baseline

WAIT_S = 500.0
LEAST_UPDATES = 12  # in an iteration of the script
pytestmark = pytest.mark.timeout(3 * WAIT_S)


def run_until(folder, argument, condition):
    """Let the job run freely until `condition` holds for its run directory. Then kill rank 1, and end the loop."""

    def wait(run_dir):
        wait_until(lambda: condition(run_dir), WAIT_S, "a drill of a long step", poll_s=0.5)
        iteration = status_of(RunDirectory(run_dir))["step"] // LEAST_UPDATES + 3
        (folder / f"end{iteration}").touch()

    environment = {"PAUSE_S": "2", "END_PREFIX": str(folder / "end"), "TEST_PROBE_TIMED": "1"}
    job = JobDescription("long_segments.py", [argument], environment=environment, timeout_s=2 * WAIT_S)
    return run_protected(folder / "job", job, [Call(2, wait, pace_s=0), Kill(ranks=(1,))])


def verification(run_dir):
    return status_of(RunDirectory(run_dir))["verification"]


def test_drills_find_irregular_rollouts_and_evaluations_and_verify_the_job(tmp_path):
    def has_repeated_both(run_dir):
        notes = drill_results(run_dir)
        # The kinds of the evaluations are odd, because those communicate.
        repeated = {(note["rank"], kind % 2) for note in notes for kind in note.get("segment_kinds", ())}
        return len(repeated) == 4 and verification(run_dir)["verified"]

    outcome = run_until(tmp_path, "evaluations", has_repeated_both)

    assert [incident["bit_exact"] for incident in outcome.incidents] == [True], outcome.describe()
    quick = dataclasses.replace(outcome.job, environment={**outcome.job.environment, "PAUSE_S": "0"})
    assert_equivalent(run_baseline(tmp_path / "baseline", quick), outcome)


def test_native_state_in_the_rollouts_of_one_rank_fails_a_drill(tmp_path):
    outcome = run_until(tmp_path, "native", lambda run_dir: verification(run_dir)["drill"] == "failed")

    (incident,) = outcome.incidents
    assert not incident["bit_exact"]
    # A kill in a step with a rollout ends the job.
    assert "restored rank 1 exactly" in outcome.ledger("incident")[0]["unverified"]


def test_native_state_that_short_rollouts_reach_through_ctypes_fails_a_drill(tmp_path):
    outcome = run_until(tmp_path, "ctypes", lambda run_dir: verification(run_dir)["drill"] == "failed")

    assert "calls a C library" in outcome.console and not outcome.incidents[0]["bit_exact"]
