"""Optimizers that hide parameters, update views, communicate or quantize their state recover exactly."""

from __future__ import annotations

import pytest

from tests.stacks.checks import MARKS, SCRIPTS, check_exact_recoveries, check_resume, reported_step_bytes
from tests.stacks.exports import Exported
from tests.transparent.harness import JobDescription, Kill, run_protected

pytestmark = MARKS
SCRIPT = SCRIPTS / "optimizer_patterns.py"
LARGE = {"HIDDEN": "17001"}  # smaller models are copied after every update anyway
JOBS = {
    "one_group_at_a_time": JobDescription(SCRIPT, ["one_group_at_a_time", "32"]),
    "one_parameter_at_a_time": JobDescription(SCRIPT, ["one_parameter_at_a_time", "32"], environment=LARGE),
    "lookahead": JobDescription(SCRIPT, ["lookahead", "32"]),
    "fsdp1": JobDescription(SCRIPT, ["fsdp1", "40"]),
    "fsdp1_original_parameters": JobDescription(SCRIPT, ["fsdp1_original_parameters", "40"]),
    "muon_fsdp2": JobDescription(SCRIPT, ["muon", "22"], options=("--require-protection",)),
    "muon_hsdp": JobDescription(SCRIPT, ["muon", "22"], ranks=4),
    "own_zero": JobDescription(SCRIPT, ["own_zero", "40"], environment=LARGE),
    "late_argument": JobDescription(SCRIPT, ["late_argument", "32"]),
    "callback": JobDescription(SCRIPT, ["callback", "32"]),
    "eight_bit_sharded": JobDescription(
        SCRIPT,
        ["eight_bit_sharded", "44"],
        preload=("torchao.optim",),
        environment={"HIDDEN": "256", "TORCHDYNAMO_DISABLE": "1"},
    ),
    "owned_parameters": JobDescription(SCRIPT, ["owned_parameters", "40"]),
    "eight_bit": JobDescription(
        SCRIPT,
        ["eight_bit", "22"],
        preload=("torchao.optim", "bitsandbytes"),
        environment={"HIDDEN": "128", "TORCHDYNAMO_DISABLE": "1"},  # torchao would compile its update
    ),
}


@pytest.mark.parametrize("name", JOBS)
def test_optimizer_recovers_exactly(tmp_path, name):
    exported = Exported(5) if name.startswith("fsdp1") else None
    check_exact_recoveries(
        tmp_path, JOBS[name], Kill(21, ranks=(0,), at="within"), Kill(26, at="reduced"), exported=exported
    )


@pytest.mark.parametrize("pattern", ["container", "shared_state"])
def test_wrapper_is_replayed_through_its_optimizers(tmp_path, pattern):
    job = JobDescription(SCRIPT, [pattern, "32"])
    outcome = check_exact_recoveries(tmp_path, job, Kill(21, at="within"), Kill(24, at="reduced"))
    gradient_bytes = 4 * 32 * 129
    assert reported_step_bytes(outcome) < 3 * gradient_bytes, outcome.console  # full copies take four


def test_optimizer_that_communicates_resumes_from_a_checkpoint(tmp_path):
    check_resume(tmp_path, JobDescription(SCRIPT, ["muon", "30"]))


def test_quantized_shards_resume_from_a_checkpoint(tmp_path):
    check_resume(tmp_path, JOBS["eight_bit_sharded"])


def test_optimizer_with_a_native_module_leaves_the_job_unverified(tmp_path):
    outcome = run_protected(tmp_path, JobDescription(SCRIPT, ["native_module", "6"], spares=0))
    assert outcome.exit_code == 0 and "AdamW.kernels is a native module" in outcome.console, (
        outcome.describe()
    )
