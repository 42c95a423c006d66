"""DeepSpeed's CPU offload recovers exactly, although its optimizer has state in C++."""

from __future__ import annotations

import subprocess
import sys

import pytest
import torch

from keepstep.transparent.tensors import findings
from tests.stacks.checks import MARKS, SCRIPTS, check_exact_recoveries, check_resume
from tests.stacks.exports import Exported
from tests.transparent.harness import JobDescription, Kill

pytestmark = MARKS


@pytest.fixture(scope="module")
def compiled():
    """Fill PyTorch's cache of extensions, which would take a minute of a job's time limit."""
    code = "from deepspeed.ops.op_builder import CPUAdamBuilder; CPUAdamBuilder().load()"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=600)


def offload(stage, groups):
    arguments = [str(stage), str(groups), "44"]
    return JobDescription(SCRIPTS / "deepspeed_offload.py", arguments, preload=("deepspeed",))


@pytest.mark.parametrize(("stage", "groups"), [(0, 2), (1, 1), (2, 2), (3, 2)])
def test_offload_recovers_exactly(compiled, tmp_path, stage, groups):
    exported = Exported(5, "bias" if groups > 1 else "^$") if stage else None
    check_exact_recoveries(
        tmp_path, offload(stage, groups), Kill(24, ranks=(0,)), Kill(35), exported=exported
    )


def test_offload_resumes_from_a_checkpoint(compiled, tmp_path):
    check_resume(tmp_path, offload(2, 1))


def test_restored_optimizer_rounds_alike_after_any_sequence_of_calls(compiled):
    subprocess.run([sys.executable, SCRIPTS / "cpu_adam_histories.py"], check=True, timeout=300)


def test_fused_adam_is_unverified_only_on_cpus():
    optimizers = [torch.optim.Adam([torch.zeros(1, device=device)]) for device in ("cpu", "meta")]
    for optimizer in optimizers:
        optimizer.multi_tensor_adam = len  # DeepSpeed's own would have to be compiled
    assert "multi_tensor_adam has native state" in findings.why_state_may_be_native(optimizers[:1])
    assert findings.why_state_may_be_native(optimizers[1:]) is None
