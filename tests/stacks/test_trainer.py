"""Hugging Face Trainer recovers exactly with DeepSpeed and FSDP1."""

from __future__ import annotations

import pytest

from tests.stacks.checks import MARKS, SCRIPTS, check_exact_recoveries
from tests.stacks.exports import Exported
from tests.transparent.harness import JobDescription, Kill

pytestmark = MARKS
LIBRARIES = ("transformers.trainer", "transformers.models.gpt2.modeling_gpt2", "deepspeed")


@pytest.mark.parametrize("sharding", ["zero1", "zero2", "zero3", "fsdp1", "fsdp1-flat"])
def test_sharded_trainer_recovers_exactly(tmp_path, sharding):
    job = JobDescription(SCRIPTS / "sharded_trainer.py", [sharding, "32"], preload=LIBRARIES)
    exported = Exported(5, "bias|ln_") if sharding.startswith("zero") else Exported(5)
    check_exact_recoveries(tmp_path, job, Kill(21, ranks=(0,)), Kill(26), exported=exported)
