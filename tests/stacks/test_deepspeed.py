"""DeepSpeed's ZeRO recovers exactly."""

from __future__ import annotations

import pytest

from tests.stacks.checks import MARKS, SCRIPTS, check_exact_recoveries, check_resume
from tests.transparent.harness import (
    JobDescription,
    Kill,
    check,
)
from tests.transparent.harness.drills import DRILLS, Drills, drill_results
from tests.transparent.test_launchers import KILLS, launched
from tests.transparent.test_migration import assert_every_segment_ran_once, command

pytestmark = MARKS


def zero(stage, steps, **options):
    return JobDescription(
        SCRIPTS / "deepspeed_zero.py", [str(stage), str(steps)], preload=("deepspeed",), **options
    )


@pytest.mark.parametrize("stage", [1, 2, 3])
def test_zero_with_several_groups_recovers_exactly(tmp_path, stage):
    check_exact_recoveries(tmp_path, zero(stage, 20), Kill(21), Kill(ranks=(0,), at="saved"))


def test_zero_resumes_from_a_checkpoint(tmp_path):
    check_resume(tmp_path, zero(2, 30))


def test_zero_migrates_without_repeating_a_step(tmp_path):
    assert_every_segment_ran_once(check(tmp_path, zero(3, 30), [command("migrate", "--rank", "1")]))


def test_job_of_the_deepspeed_launcher_passes_drills_and_recovers(tmp_path):
    launcher = (
        "deepspeed --num_gpus 2 --hostfile hosts --no_ssh_check --master_addr 127.0.0.1 --master_port PORT"
    )
    outcome = check(tmp_path, launched(launcher, options=DRILLS), [Drills(), *KILLS])
    assert {note["result"] for note in drill_results(outcome.run_dir)} == {"passed"}
