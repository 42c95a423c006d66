"""The census and the drill decide whether a job is protected, and whether a recovery is labelled bit-exact."""

import re
from pathlib import Path

from keepstep.client.job import status_of
from keepstep.core.repeated_step import LOSS_LIMIT
from keepstep.exit_codes import EXIT_UNPROTECTED
from keepstep.ledger.rundir import RunDirectory
from tests.transparent.harness import Call, JobDescription, Kill, check, run_protected
from tests.transparent.harness.drills import BACK_TO_BACK, Drills, drill_results, hold_for_drill

README = Path(__file__).parents[2] / "README.md"
STRICT = ("--require-protection",)


def results(outcome):
    return [(note["rank"], note["result"]) for note in drill_results(outcome.run_dir)]


def test_the_quick_start_becomes_verified_and_recovers_as_bit_exact(tmp_path):
    source = re.search(r"## Quick start.*?```python\n(.*?)```", README.read_text(), re.DOTALL)[1]
    # Fewer steps, of the same size.
    shortened = source.replace("range(12)", "range(1)")
    assert shortened != source
    (tmp_path / "train.py").write_text(shortened)
    job = JobDescription(tmp_path / "train.py", options=("--tee", "3"), environment={"KEEPSTEP_VERBOSE": "0"})
    outcome = check(tmp_path, job, [Drills(), Kill()])

    assert results(outcome) == [(0, "passed"), (1, "passed")], outcome.describe()
    assert outcome.incidents[0]["bit_exact"], outcome.describe()
    printed = re.findall(r"\[rank (\d) \| worker (\d) \| gen 1\] the last loss is \d", outcome.console)
    assert set(printed) == {("0", "0"), ("1", "2")}, outcome.console

    console = "\n".join(
        re.findall(r"(?m)^keepstep: (?!running: |recovering: |warning: )(.*)", outcome.console)
    )
    recovery = (
        r"error: rank 1 was killed by SIGKILL at step \d+\n"
        r"a spare takes over rank 1; .*\n"
        r"incident 1: restored from live copies in [\d.]+ s: 0 steps lost, [01] recomputed, exact\n"
    )
    assert re.search(rf"(?s:recoveries are verified as exact: .*){recovery}", console), console
    assert console.count("protection on: ") == 1, console
    assert not re.findall(r"generation|worker \d|census|drill |shard|rebuilt|committed", console), console
    assert "generation 1: rank 1: worker 1 failed" in (outcome.run_dir / "controller.log").read_text()


def test_library_state_is_adopted_and_recoveries_are_verified_after_the_drills(tmp_path):
    plan = [hold_for_drill(6), Kill(ranks=(0,)), Drills(12), Kill(ranks=(1,))]
    outcome = check(tmp_path, JobDescription("library_state.py"), plan)

    during_drill, after_drills = outcome.incidents
    assert not during_drill["bit_exact"]
    assert "no drill has passed yet" in during_drill["unverified"]
    assert after_drills["bit_exact"], outcome.describe()


def test_state_that_processes_represent_differently_passes_drills_in_a_row(tmp_path):
    outcome = run_protected(
        tmp_path, JobDescription("representations.py", options=BACK_TO_BACK), [Drills(count=4)]
    )

    assert outcome.exit_code == 0 and not outcome.pending, outcome.describe()
    assert {result for _, result in results(outcome)} == {"passed"}, outcome.describe()


def test_native_state_fails_the_drill_and_training_continues(tmp_path):
    # A rank that dies before its backward pass leaves no loss to compare.
    plan = [Drills(), Kill(at="backward")]
    outcome = run_protected(tmp_path, JobDescription("drill_results.py", ["noise"], options=STRICT), plan)

    assert outcome.exit_code == 0, outcome.describe()
    assert results(outcome) == [(0, "steps_differ"), (1, "steps_differ")]
    (incident,) = outcome.incidents
    assert not incident["bit_exact"] and not incident["steps_lost"]
    # The step of the kill decides how far the two random factors are apart.
    assert incident["comparison"]["loss_ranks"] == 1
    assert "inexact_reason" not in incident
    assert "unrepeatable" in incident["evidence"] or incident["comparison"]["loss_difference"] <= LOSS_LIMIT
    reason = outcome.ledger("incident")[0]["unverified"]
    assert "restored rank 0 exactly" in reason
    assert re.search("it computed other inputs for .* differs from the rank in loss", reason)


def test_a_variable_that_differs_after_the_restore_is_named(tmp_path):
    outcome = run_protected(
        tmp_path, JobDescription("drill_results.py", ["tally"], options=STRICT), [Drills()]
    )

    assert outcome.exit_code == 0, outcome.describe()
    verification = status_of(RunDirectory(outcome.run_dir))["verification"]
    assert (verification["drill"], verification["drill_result"]) == ("failed", "state_differs")
    assert "it differs in tally" in verification["reason"]


def test_a_rank_that_cannot_be_restored_turns_protection_off_and_others_are_still_recovered(tmp_path):
    seen = []
    plan = [
        Drills(),
        Call(0, lambda run_dir: seen.append(status_of(RunDirectory(run_dir)))),
        Kill(ranks=(0,)),
    ]
    outcome = run_protected(tmp_path, JobDescription("drill_results.py", ["unseeded"]), plan)

    assert results(outcome)[:2] == [(0, "passed"), (1, "cannot_restore")], outcome.describe()
    assert not seen[0]["protection"]["on"] and "cannot restore rank 1" in seen[0]["protection"]["reason"]
    assert outcome.exit_code == 0 and not outcome.incidents[0]["bit_exact"]


def test_drills_that_keep_crashing_end_a_job_that_requires_protection(tmp_path):
    job = JobDescription("drill_results.py", ["crash"], options=(*BACK_TO_BACK, "--require-protection"))
    outcome = run_protected(tmp_path, job, [Drills()])

    assert outcome.exit_code == EXIT_UNPROTECTED, outcome.describe()
    assert "its process died (Segmentation fault)" in outcome.ledger("end")[0]["reason"]
