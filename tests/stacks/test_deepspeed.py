"""DeepSpeed's ZeRO recovers exactly."""

from __future__ import annotations

import json

import pytest

from benchmarks import sharded
from tests.stacks.checks import (
    MARKS,
    SCRIPTS,
    count_scratch_buffers,
    reported_step_bytes,
)
from tests.stacks.exports import Exported
from tests.transparent.harness import (
    JobDescription,
    Kill,
    Stop,
    check,
    run_protected,
)
from tests.transparent.harness.drills import Drills, drill_results
from tests.transparent.harness.life_cycle import MIGRATION, LifeCycle
from tests.transparent.test_launchers import KILLS, launched

pytestmark = MARKS
LATER_GROUPS = {1: "bias", 2: "bias", 3: "bias|3.weight"}  # a checkpoint follows the first group's update
STEPS = 64
SAVES = ("--checkpoint-every", "5steps")


def zero(stage, steps, **options):
    return JobDescription(
        SCRIPTS / "deepspeed_zero.py", [str(stage), str(steps)], preload=("deepspeed",), **options
    )


class ZeroLifeCycle(LifeCycle):
    plan = (
        Drills(step=6),
        Kill(15),
        Kill(ranks=(0,), at="reduced"),
        Stop(25, saved=True),
        Kill(28, at="reduced"),
        MIGRATION,
        Kill(ranks=(0,), at="saved"),
    )
    calls_per_step = 2
    exported: Exported

    @classmethod
    def baseline_job(cls, folder):
        return cls.exported.recording(folder, cls.job)

    def test_groups_share_a_step(self, runs):
        assert runs.resumed.announcements[-1].step == STEPS

    def test_export_equals_the_state_that_deepspeed_gathers(self, runs):
        self.exported.compare(runs.folder)


class TestZero1(ZeroLifeCycle):
    job = zero(1, STEPS, options=SAVES)
    exported = Exported(5, LATER_GROUPS[1])


class TestZero2(ZeroLifeCycle):
    job = zero(2, STEPS, options=SAVES)
    exported = Exported(5, LATER_GROUPS[2])


class TestZero3(ZeroLifeCycle):
    job = zero(3, STEPS, options=SAVES)
    calls_per_step = 3
    exported = Exported(5, LATER_GROUPS[3])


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


@pytest.mark.parametrize("stage", [2, 3])
def test_fused_adam_is_rebuilt_from_gradients(tmp_path, stage):
    # The kernel is a stand-in, which the census takes for DeepSpeed's CPU kernel.
    job = zero(stage, 12, environment={"FUSED_ADAM": "1"}, unverified="has native state")
    outcome = check(tmp_path, job, [Kill(10)])
    assert "the gradients and 1/6 of the state" in outcome.console, outcome.describe()
    assert "inexact_reason" not in outcome.incidents[0], outcome.describe()


def test_job_of_the_deepspeed_launcher_passes_drills_and_recovers(tmp_path):
    launcher = (
        "deepspeed --num_gpus 2 --hostfile hosts --no_ssh_check --master_addr 127.0.0.1 --master_port PORT"
    )
    outcome = check(tmp_path, launched(launcher), [Drills(), *KILLS])
    assert {note["result"] for note in drill_results(outcome.run_dir)} == {"passed"}


@pytest.mark.parametrize(("stage", "expected"), [(2, 2), (3, 1)])
def test_full_weights_and_buckets_are_scratch(tmp_path, stage, expected):
    assert count_scratch_buffers(tmp_path, zero(stage, 1)) == expected
