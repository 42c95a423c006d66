"""A warm-up gets large results of the setup's collectives, or the job is unprotected from its first step."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest

from keepstep.transparent.collectives.operations.log import LIMIT_VARIABLE
from tests.transparent.harness import (
    JobDescription,
    Kill,
    Stop,
    assert_continues,
    check,
    run_baseline,
    run_protected,
)
from tests.transparent.harness.drills import Drills

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]


def test_large_setup_results_survive_drills_kills_and_a_checkpoint(tmp_path: Path) -> None:
    options = ("--checkpoint-every", "20steps")
    job = JobDescription(
        "shared_setup.py", ["128", "24"], options=options, checkpoints=tmp_path / "checkpoints"
    )
    baseline = run_baseline(tmp_path / "baseline", job)
    first = run_protected(tmp_path / "first", job, [Drills(), Kill(at="trained"), Stop(20, saved=True)])
    job = dataclasses.replace(job, options=())
    second = run_protected(tmp_path / "second", job, [Kill(30, at="trained")], after=first)
    assert_continues(baseline, first, second)
    assert min(seen.step for seen in second.announcements) >= 20
    assert first.incidents[0]["bit_exact"], first.describe()
    for run in (first, second):
        assert [incident["steps_lost"] for incident in run.incidents] == [0], run.describe()


def test_setup_results_above_the_limit_turn_protection_off_at_once(tmp_path: Path) -> None:
    job = JobDescription("shared_setup.py", ["40", "2"], spares=0, environment={LIMIT_VARIABLE: "16MiB"})
    outcome = run_protected(tmp_path, job)
    console = " ".join(outcome.console.split())
    assert outcome.exit_code == 0, outcome.describe()
    assert "shared_setup.py:19: a collective: a replacement needs its result" in console
    assert "exceed 40 MiB" in console and LIMIT_VARIABLE in console
    assert "step 0]: no longer protected" in (outcome.run_dir / "logs" / "worker-0.stderr").read_text()


def test_warm_up_finds_what_rank_0_prepared_after_an_empty_update(tmp_path):
    check(tmp_path, JobDescription("late_preparation.py"), [Kill(5)])
