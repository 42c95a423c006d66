"""Megatron-Core with its distributed optimizer recovers exactly."""

from __future__ import annotations

import dataclasses
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.cuda.lane import Lane
from tests.cuda.libraries import needs_library
from tests.cuda.test_one_queue import ABORTED, ONE_QUEUE, checked_logs
from tests.stacks.checks import SCRIPTS, check_exact_recoveries, check_resume, count_scratch_buffers
from tests.stacks.exports import Exported, check_emergency_export, check_export
from tests.transparent.harness import JobDescription, Kill, check

pytestmark = [
    pytest.mark.timeout(900),
    pytest.mark.usefixtures("baselines"),
    needs_library("Megatron-Core", find_spec("megatron")),
]


def gpt(variant: str, steps: int, width: int = 32) -> JobDescription:
    # Megatron compiles its fused functions with Triton, which the stub cannot run.
    return JobDescription(
        SCRIPTS / "megatron_gpt.py",
        [variant, str(steps), str(width)],
        environment={"TORCHDYNAMO_DISABLE": "1"},
        timeout_s=400,
    )


@pytest.mark.parametrize(
    ("variant", "width"),
    [
        ("data", 32),
        ("overlap", 384),
        ("tensor", 32),
        ("pipeline", 32),
        ("experts", 512),
        ("data-fp32", 32),
        ("overlap-fp32", 32),
    ],
)
def test_gpt_recovers_exactly(tmp_path: Path, variant: str, width: int) -> None:
    """The wide models have buffers that are too large for a snapshot."""
    kills = Kill(18, ranks=(0,), at="reduced"), Kill(24, at="gathered")
    exported = Exported(8, "local_experts") if variant == "experts" else Exported(8)
    check_exact_recoveries(tmp_path, gpt(variant, 28, width), *kills, exported=exported)


def on_one_queue(job: JobDescription) -> JobDescription:
    return dataclasses.replace(job, environment={**job.environment, **ONE_QUEUE, "TEST_LATE_STEP": "6"})


def test_tensor_parallelism_recovers_on_one_hardware_queue(tmp_path: Path) -> None:
    """The lost node takes the survivor's mirror with it, so that rank must read its GPU."""
    job = dataclasses.replace(on_one_queue(gpt("tensor", 10, 384)), nodes=2)
    outcome = check(tmp_path, job, [Kill(6, at="gathered", node=True)])
    assert ABORTED in checked_logs(outcome), outcome.describe()


def test_tensor_and_data_parallelism_recover_on_one_hardware_queue(tmp_path: Path) -> None:
    job = dataclasses.replace(on_one_queue(gpt("tensor", 10, 384)), ranks=4)
    check(tmp_path, job, [Kill(6, at="gathered")])


def test_gated_units_are_exported_from_tensor_and_data_parallelism(tmp_path: Path) -> None:
    check_export(tmp_path, dataclasses.replace(gpt("gated", 5), ranks=4), Exported(2))


def test_export_names_what_a_lost_rank_held(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    exported = Exported(8, left_out="linear_|word_embeddings|output_layer")
    check_emergency_export(tmp_path, gpt("tensor", 10), exported, lost=1)
    assert "tensors of rank 1 are missing" in capsys.readouterr().err


def test_gpt_resumes_from_a_checkpoint(tmp_path: Path) -> None:
    check_resume(tmp_path, gpt("data", 40))


def test_weight_and_gradient_buffers_are_scratch(tmp_path: Path) -> None:
    assert count_scratch_buffers(tmp_path, gpt("data", 1)) == 2


@pytest.mark.parametrize("dtype", ["bfloat16", "float32"])
def test_full_gpu_copies_only_its_shard_until_stale_weights_are_read(stub: Lane, dtype: str) -> None:
    job = stub.run([str(Path(__file__).parent / "scripts" / "megatron_copies.py"), dtype], timeout_s=400)
    assert job.status == 0 and "protection off" not in job.output, job.output
    assert "before Megatron has gathered the weights" in job.output, job.output
