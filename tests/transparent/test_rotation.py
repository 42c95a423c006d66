"""What a script does to its files between two steps happens once, although a replacement runs that code again."""

from __future__ import annotations

import dataclasses

import pytest

from tests.transparent.harness import (
    JobDescription,
    Kill,
    assert_equivalent,
    check,
    run_baseline,
    run_protected,
)
from tests.transparent.harness.drills import Drills
from tests.transparent.harness.plan import CATCH_UP

ROTATING = JobDescription("rotating.py", preload=("numpy", "safetensors.torch"))


@pytest.fixture(scope="module")
def baseline(tmp_path_factory):
    return run_baseline(tmp_path_factory.mktemp("baseline"), ROTATING)


def file_reasons(outcome):
    return [line for line in outcome.console.splitlines() if "is not verified as bit-exact" in line]


def test_rotations_and_appends_happen_once(tmp_path, baseline):
    plan = [
        Kill(5, at="renamed", ranks=(0,)),
        Kill(12, at="published", ranks=(1,)),
        Kill(20, at="published", ranks=(0,)),
        Kill(at=CATCH_UP),
    ]
    outcome = run_protected(tmp_path / "job", ROTATING, plan)
    assert_equivalent(baseline, outcome)
    assert not file_reasons(outcome)


def test_journal_outlives_its_node(tmp_path, baseline):
    job = dataclasses.replace(ROTATING, nodes=2, arguments=["--gc-freeze"])
    outcome = run_protected(tmp_path / "job", job, [Kill(8, at="published", ranks=(0,), node=True)])
    assert_equivalent(baseline, outcome)
    assert not file_reasons(outcome)


def test_effects_without_a_journal_are_reported(tmp_path):
    job = dataclasses.replace(ROTATING, arguments=["--memmap", "--raises"], options=("--max-restarts", "1"))
    outcome = run_protected(tmp_path / "job", job, [Kill(5, at="end", ranks=(0,))])
    assert "counts0 is a writable memory map" in file_reasons(outcome)[0]
    assert "a step was counted twice: this code ran twice" in outcome.console
    assert outcome.exit_code == 1


def test_replacement_completes_a_directory_that_is_named_after_the_time(tmp_path):
    check(tmp_path, JobDescription("dated_checkpoints.py"), [Drills(), Kill(at="named", ranks=(0,))])


def test_code_that_a_marker_skips_makes_the_recovery_unverified(tmp_path):
    job = JobDescription("marked_decay.py")
    outcome = run_protected(tmp_path / "job", job, [Drills(), Kill(at="decayed", ranks=(1,))])
    incident = outcome.incidents[0]
    assert not incident["bit_exact"], outcome.describe()
    assert "decayed-1, which the lost rank had written" in incident["unverified"]
