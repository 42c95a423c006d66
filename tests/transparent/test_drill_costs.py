"""A drill checks only as much as its stall limit allows, and says what it has left out."""

import pytest

from keepstep.client.job import status_of
from keepstep.ledger.rundir import RunDirectory
from tests.transparent.harness import JobDescription, Kill, check
from tests.transparent.harness.drills import Drills, drill_results

# The script's cases, with the drill's result and a part of its reason.
EXPECTED = {
    "repeats": ("passed", ""),
    "large-results": ("restore_only", "would raise the job's stall to"),
    "large-state": ("warm_up_only", "of tensors would stall the job for"),
    "slow-results": ("restore_only", "recording its collectives was stopped"),
    "slow-state": ("warm_up_only", "copying its tensors was stopped"),
}
SCALED_STOP_S = 3.0
MARGIN_S = 5.0  # as between the real limits


def check_drill_costs(folder, device, layout, cases, kills=()):
    options = ("--redundancy", "mirror") if layout == "fsdp" else ()
    job = JobDescription(
        "drill_costs.py", [device, layout, *cases], options=options, unverified="checked only"
    )
    outcome = check(folder, job, [Drills(step=5), *kills])

    notes = {note["rank"]: note for note in drill_results(outcome.run_dir)}
    stalls_s = {note["worker"]: note["total_s"] for note in drill_results(outcome.run_dir, ("stall",))}
    for rank, case in enumerate(cases):
        result, reason = EXPECTED[case]
        detail = notes[rank].get("detail", "")
        assert notes[rank]["result"] == result and reason in detail, outcome.describe()
        assert detail in outcome.console
        if case.startswith("slow"):
            assert SCALED_STOP_S <= stalls_s[rank] < SCALED_STOP_S + MARGIN_S
    verification = status_of(RunDirectory(outcome.run_dir))["verification"]
    assert not verification["verified"] and "checked only" in verification["reason"]
    assert verification["drills_passed"] == cases.count("repeats")
    assert not any(incident["bit_exact"] for incident in outcome.incidents)


def test_a_drill_leaves_out_what_is_predicted_to_take_too_long(tmp_path):
    check_drill_costs(tmp_path, "cpu", "ddp", ["large-results", "large-state"], [Kill()])


def test_weights_that_are_gathered_again_count_once(tmp_path):
    check_drill_costs(tmp_path, "cpu", "fsdp", ["repeats", "large-results"])


@pytest.mark.parametrize("layout", ["ddp", "fsdp"])
def test_a_drill_that_exceeds_its_prediction_is_cut_short(tmp_path, layout):
    check_drill_costs(tmp_path, "cpu", layout, ["slow-results", "slow-state"])
