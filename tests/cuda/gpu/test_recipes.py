"""Common ways to train give torchrun's weights, without a fault and with two kills."""

from __future__ import annotations

import importlib.util
from pathlib import Path

import pytest

from tests.cuda.gpu.jobs import SCRIPTS, TIMEOUT_S, assert_ends_like, final_weights, own_loop, with_faults
from tests.transparent.harness import JobDescription, Kill, assert_equivalent, run_baseline, run_protected
from tests.transparent.harness.drills import Drills

pytestmark = [pytest.mark.timeout(6 * TIMEOUT_S), pytest.mark.usefixtures("baselines")]


def with_libraries(name: str, script: str, arguments: list[str], *libraries: str):
    job = JobDescription(SCRIPTS / script, arguments, preload=libraries, timeout_s=TIMEOUT_S)
    missing = [library for library in libraries if not importlib.util.find_spec(library.partition(".")[0])]
    return pytest.param(job, id=name, marks=pytest.mark.skipif(bool(missing), reason=f"needs {missing}"))


def kills(job: JobDescription) -> list[Kill]:
    return [Kill(6, ranks=(job.ranks - 1,), at="backward"), Kill(13, ranks=(0,))]


# The longest come first, so that all processes end at about the same time.
@pytest.mark.parametrize("mode", ["default", "reduce-overhead"])
def test_compiled_job(tmp_path: Path, mode: str) -> None:
    job = own_loop(f"--compile {mode}", environment={"TORCHINDUCTOR_DETERMINISTIC": "1"})
    baselines = [run_baseline(tmp_path / "baseline-0", job)]
    for name, plan in {"healthy": [], "killed": kills(job)}.items():
        outcome = run_protected(tmp_path / name, job, plan)
        # Inductor chooses kernels by timing, so two runs under torchrun can differ. One of three must be equal.
        while final_weights(outcome) not in map(final_weights, baselines) and len(baselines) < 3:
            baselines.append(run_baseline(tmp_path / f"baseline-{len(baselines)}", job))
        equal = (baseline for baseline in baselines if final_weights(baseline) == final_weights(outcome))
        assert_ends_like(next(equal, baselines[0]), outcome, incidents=len(plan))


@pytest.mark.parametrize(
    "job",
    [
        with_libraries("trainer", "with_trainer.py", [], "transformers.trainer", "accelerate"),
        with_libraries("trainer-lora", "with_trainer.py", ["lora"], "transformers.trainer", "peft"),
        with_libraries("lightning", "with_lightning.py", [], "lightning"),
        pytest.param(own_loop("--parallel hsdp", ranks=4), id="hsdp"),
        pytest.param(own_loop("--model resnet --precision float16"), id="resnet"),
        pytest.param(own_loop("--parallel fsdp1"), id="fsdp1"),
        pytest.param(own_loop("--parallel fsdp2"), id="fsdp2"),
        pytest.param(own_loop("--parallel zero"), id="zero"),
        pytest.param(own_loop(ranks=1), id="one-rank"),
        pytest.param(own_loop("--parallel fsdp2 --fused"), id="fused"),
        pytest.param(
            own_loop("--parallel fsdp2", environment={"PYTORCH_CUDA_ALLOC_CONF": "expandable_segments:True"}),
            id="expandable-segments",
        ),
        pytest.param(own_loop(environment={"CUDA_DEVICE_MAX_CONNECTIONS": "1"}), id="one-queue"),
    ],
)
def test_unmodified_script(tmp_path: Path, job: JobDescription) -> None:
    baseline = run_baseline(tmp_path / "baseline", job)
    assert_equivalent(baseline, run_protected(tmp_path / "healthy", job))
    assert_equivalent(baseline, run_protected(tmp_path / "killed", job, kills(job)))


@pytest.mark.parametrize(
    "job",
    [
        pytest.param(own_loop("--steps 30"), id="ddp"),
        pytest.param(own_loop("--steps 30 --model lstm --precision float32"), id="lstm"),
        pytest.param(own_loop("--steps 30 --model lstm --precision float32", ranks=1), id="lstm-one-rank"),
    ],
)
def test_drilled_script(tmp_path: Path, job: JobDescription) -> None:
    baseline = run_baseline(tmp_path / "baseline", job)
    assert_equivalent(baseline, run_protected(tmp_path / "healthy", job, [Drills()]))
    assert_equivalent(baseline, run_protected(tmp_path / "killed", job, kills(job)))


@pytest.mark.parametrize("parallel", ["ddp", "fsdp2"])
def test_model_aware_script(tmp_path: Path, parallel: str) -> None:
    job = own_loop(f"--model-aware --parallel {parallel}")
    baseline = run_baseline(tmp_path / "baseline", job)
    assert_ends_like(baseline, run_protected(tmp_path / "healthy", job), incidents=0)
    job = with_faults(job, "rank=1,step=6,at=backward,wait=no", "rank=0,step=13,wait=no")
    assert_ends_like(baseline, run_protected(tmp_path / "killed", job), incidents=2)
