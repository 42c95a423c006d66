"""DeepSpeed's ZeRO recovers exactly."""

from __future__ import annotations

import json

import pytest

from benchmarks import sharded
from tests.stacks.checks import (
    MARKS,
    SCRIPTS,
    check_exact_recoveries,
    check_resume,
    count_scratch_buffers,
    reported_step_bytes,
)
from tests.stacks.exports import Exported
from tests.transparent.harness import (
    JobDescription,
    Kill,
    check,
    run_protected,
)
from tests.transparent.harness.drills import DRILLS, Drills, drill_results
from tests.transparent.test_launchers import KILLS, launched
from tests.transparent.test_migration import command

pytestmark = MARKS
LATER_GROUPS = {1: "bias", 2: "bias", 3: "bias|3.weight"}  # a checkpoint follows the first group's update


def zero(stage, steps, **options):
    return JobDescription(
        SCRIPTS / "deepspeed_zero.py", [str(stage), str(steps)], preload=("deepspeed",), **options
    )


@pytest.mark.parametrize("stage", [1, 2, 3])
def test_zero_with_several_groups_recovers_exactly(tmp_path, stage):
    outcome = check_exact_recoveries(
        tmp_path,
        zero(stage, 24),
        Kill(15),
        Kill(ranks=(0,), at="saved"),
        exported=Exported(5, LATER_GROUPS[stage]),
    )
    assert outcome.announcements[-1].step == 24  # the groups share a step


def test_zero_with_large_groups_survives_a_kill_and_a_node_loss(tmp_path):
    # After the node loss, the survivor restarts without its mirror.
    job = zero(2, 8, nodes=2, spares=2, environment={"LARGE_GROUPS": "1", "KEEPSTEP_SHARD_LOG_BYTES": "1"})
    outcome = check(tmp_path, job, [Kill(5), Kill(10, ranks=(0,), at="reduced", node=True)])
    assert outcome.announcements[-1].step == 16
    assert outcome.incidents[1]["restarted_in_place"] == [1]
    assert not any("inexact_reason" in incident for incident in outcome.incidents), outcome.describe()


def test_zero_mirrors_what_it_reports_and_less_than_two_gradient_shards(tmp_path):
    script = sharded.JOB.with_name("zero_job.py")
    job = JobDescription(script, [str(sharded.ZERO_WIDTH)], preload=("deepspeed",), spares=0)
    outcome = run_protected(tmp_path, job)
    assert outcome.exit_code == 0, outcome.describe()
    traffic = json.loads((outcome.outputs / "traffic-0.json").read_text())
    assert traffic["step_bytes"] < 2 * traffic["gradient_bytes"]
    assert reported_step_bytes(outcome) == pytest.approx(traffic["step_bytes"], rel=0.02)


def test_zero_resumes_from_a_checkpoint(tmp_path):
    check_resume(tmp_path, zero(2, 44), calls_per_step=2)


def test_zero_migrates_without_repeating_a_step(tmp_path):
    outcome = check(tmp_path, zero(3, 60), [command("migrate", "--rank", "1")])
    assert len(outcome.weights(1, "step")) == len(outcome.weights(0, "step"))
    assert (
        len({seen.worker for seen in outcome.announcements if seen.rank == 1 and seen.place == "step"}) == 2
    )


def test_job_of_the_deepspeed_launcher_passes_drills_and_recovers(tmp_path):
    launcher = (
        "deepspeed --num_gpus 2 --hostfile hosts --no_ssh_check --master_addr 127.0.0.1 --master_port PORT"
    )
    outcome = check(tmp_path, launched(launcher, options=DRILLS), [Drills(), *KILLS])
    assert {note["result"] for note in drill_results(outcome.run_dir)} == {"passed"}


@pytest.mark.parametrize(("stage", "expected"), [(2, 2), (3, 1)])
def test_full_weights_and_buckets_are_scratch(tmp_path, stage, expected):
    assert count_scratch_buffers(tmp_path, zero(stage, 1)) == expected
