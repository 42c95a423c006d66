"""The figures of benchmarks/gpu.py, its models and its timelines. tests/cuda/test_gpu_benchmark.py runs its jobs."""

import gzip
import json
import random
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from benchmarks import gpu
from benchmarks.support.timeline import compress_timeline
from benchmarks.workloads import gpu_models

JOBS = {job.name: job for job in gpu.JOBS}
HEALTHY = {
    "incidents": 0,
    "overhead": {"added": 0.1},
    "protection": {"on": True, "reason": None},
    "mirrors": {"covered": 1},
}
UNMIRRORED = HEALTHY | {"protection": {"on": False, "reason": "no replica"}, "mirrors": {"covered": 0}}


def test_only_the_timed_steps_count_in_the_mean() -> None:
    job = replace(JOBS["mirrored"], warm_up=4, timed=4)
    ended_s = {0: 0.0, 1: 9.0, 2: 10.0, 3: 13.0, 4: 15.1, 6: 18.1, 8: 23.1, 9: 60.0}
    figures = gpu.step_figures(job, [{"step": step, "time_s": at_s} for step, at_s in ended_s.items()])
    assert figures == pytest.approx({"step_ms": 2000.0, "settling_steps": 3})


def test_jobs_are_compared_with_their_own_baselines() -> None:
    step_ms = {"vision_torchrun": 80, "vision": 100, "vision_mirrored": 140}
    step_ms |= {"llama_torchrun": 1000, "llama": 1010, "mirrored": 1400}
    measured: dict[str, float] = {f"{job}_step_ms": value for job, value in step_ms.items()}
    measured |= {"llama_torchrun_allocated_gib": 60, "mirrored_allocated_gib": 69}
    figures = gpu.with_comparisons(measured)
    assert {key: figures[key] for key in figures.keys() - measured.keys()} == {
        "vision_added": 0.25,
        "vision_mirrored_added": 0.75,
        "vision_mirror_ms": 40,
        "llama_added": 0.01,
        "mirrored_added": 0.4,
        "llama_mirror_ms": 390,
        "mirrored_extra_gib": 9,
    }


def test_failed_baseline_leaves_the_figures_that_do_not_need_it() -> None:
    measured = {"vision_step_ms": 100.0, "vision_mirrored_step_ms": 140.0}
    assert gpu.with_comparisons(measured) == measured | {"vision_mirror_ms": 40}


@pytest.mark.parametrize(
    ("job", "status", "reason"),
    [
        ("mirrored", {}, "did not answer"),
        ("mirrored", UNMIRRORED, "no mirror protects it: no replica"),
        ("mirrored", HEALTHY | {"mirrors": {"covered": 0}}, "no mirror protects it"),
        ("vision", UNMIRRORED | {"overhead": None}, "has not measured a step"),
        ("vision", HEALTHY | {"incidents": 1, "incident": {"reason": "rank 0 hung"}}, "rank 0 hung"),
    ],
)
def test_times_of_an_unhealthy_job_do_not_count(job: str, status: dict[str, Any], reason: str) -> None:
    assert reason in str(gpu.why_unrepresentative(JOBS[job], status))


@pytest.mark.parametrize(("job", "status"), [("mirrored", HEALTHY), ("vision", UNMIRRORED)])
def test_times_of_a_healthy_job_count(job: str, status: dict[str, Any]) -> None:
    assert gpu.why_unrepresentative(JOBS[job], status) is None


def sizes(model: torch.nn.Module) -> list[int]:
    return sorted(parameter.numel() for parameter in model.parameters())


def test_resnet_has_the_tensors_of_resnet_50() -> None:
    with torch.device("meta"):
        model = gpu_models.resnet()
    assert (len(sizes(model)), sum(sizes(model))) == (161, 25_557_032)


@pytest.mark.slow
def test_plain_llama_has_the_tensors_of_hugging_face_s() -> None:
    pytest.importorskip("transformers.models.llama.modeling_llama")
    with torch.device("meta"):
        model, layers = gpu_models.llama(gpu_models.LlamaSize())
        plain = gpu_models.PlainLlama(gpu_models.LlamaSize())
    assert (type(model).__name__, len(layers)) == ("LlamaForCausalLM", 32)
    assert sizes(plain) == sizes(model)
    assert round(12 * sum(sizes(model)) / 1e9) == 12  # float32 weights and AdamW's two moments


@pytest.mark.parametrize(("max_bytes", "keeps_short_calls"), [(10**6, True), (2000, False)])
def test_timeline_loses_its_shortest_python_calls_only_if_too_large(
    tmp_path: Path, max_bytes: int, keeps_short_calls: bool
) -> None:
    draw = random.Random(0).random
    kept = [{"cat": "kernel", "dur": 0.5}, {"cat": "python_function", "dur": 900}]
    short = [{"cat": "python_function", "dur": 20 * draw()} for _ in range(2000)]
    source = tmp_path / "timeline.json"
    source.write_text(json.dumps({"traceEvents": kept + short}))
    packed = compress_timeline(source, max_bytes)
    assert list(tmp_path.iterdir()) == [packed] and packed.stat().st_size <= max_bytes
    events = json.loads(gzip.decompress(packed.read_bytes()))["traceEvents"]
    assert events == (kept + short if keeps_short_calls else kept)
