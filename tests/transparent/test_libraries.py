"""Unmodified scripts for the popular training libraries recover exactly."""

from __future__ import annotations

import dataclasses
import signal

import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import load_file

from tests.transparent.harness import (
    JobDescription,
    Kill,
    Stop,
    assert_continues,
    assert_equivalent,
    check,
    random_kills,
    run_baseline,
    run_protected,
)

# One list, so that all these tests share a fork server.
LIBRARIES = (
    "transformers.trainer",
    "datasets",
    "peft",
    "trl.trainer.sft_trainer",
    "trl.trainer.grpo_trainer",
)
LIGHTNING = ("lightning", "torchmetrics")
STRICT = ("--require-protection",)
TIMINGS = ("*trainer_state.json",)


HF_TRAINER = JobDescription("hf_trainer.py", preload=LIBRARIES, volatile=TIMINGS, options=STRICT)


@pytest.fixture(scope="module")
def hf_baseline(tmp_path_factory):
    return run_baseline(tmp_path_factory.mktemp("hf") / "baseline", HF_TRAINER)


def test_hugging_face_trainer(tmp_path, hf_baseline):
    plan = [
        Kill(2, ranks=(0,)),
        Kill(9, at="evaluation"),
        Kill(14, at="saving", ranks=(0,)),
        Kill(18),
        Kill(25, at="after the loop", ranks=(0,)),
    ]
    assert_equivalent(hf_baseline, run_protected(tmp_path, HF_TRAINER, plan))


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_hugging_face_trainer_resumes_in_a_new_job(tmp_path, hf_baseline):
    options = (*STRICT, "--checkpoint-every", "25steps")
    job = dataclasses.replace(HF_TRAINER, checkpoints=tmp_path / "checkpoints", options=options)
    first = run_protected(tmp_path / "first", job, [Stop(11, number=signal.SIGTERM, launcher_only=True)])
    second = run_protected(tmp_path / "second", job, after=first)
    assert second.announcements[0].step > 11
    assert_continues(hf_baseline, first, second)

    expected = load_file(hf_baseline.outputs / "run/checkpoint-25/model.safetensors")
    state = {"model": {name: torch.empty_like(one) for name, one in expected.items()}}
    dcp.load(state, checkpoint_id=max(job.checkpoints.glob("step-*")))
    torch.testing.assert_close(state["model"], expected, rtol=0, atol=0)


def test_hugging_face_trainer_with_peft(tmp_path):
    job = JobDescription(
        "hf_trainer.py", ["--peft", "--workers"], preload=LIBRARIES, volatile=TIMINGS, options=STRICT
    )
    check(tmp_path, job, random_kills(2, steps=25, ranks=2))


def test_trl_sft_trainer(tmp_path):
    check(
        tmp_path,
        JobDescription("trl_sft.py", preload=LIBRARIES, options=STRICT),
        random_kills(2, steps=14, ranks=2),
    )


def test_trl_grpo_trainer(tmp_path):
    check(
        tmp_path,
        JobDescription("trl_grpo.py", preload=LIBRARIES, options=STRICT),
        [Kill(3, ranks=(0,)), Kill(8)],
    )


def test_accelerate(tmp_path):
    plan = [Kill(2, ranks=(0,)), Kill(6, at="evaluation"), Kill(13)]
    check(tmp_path, JobDescription("accelerate_loop.py", preload=LIBRARIES, options=STRICT), plan)


def test_lightning_trainer(tmp_path):
    plan = [Kill(2), Kill(6, at="evaluation", ranks=(0,)), Kill(12, at="saving", ranks=(0,)), Kill(19)]
    job = JobDescription("lightning_trainer.py", ["--workers"], preload=LIGHTNING, options=STRICT)
    check(tmp_path, job, plan)


def test_lightning_trainer_with_fsdp(tmp_path):
    job = JobDescription(
        "lightning_sharded.py", preload=LIGHTNING, options=(*STRICT, "--redundancy", "mirror")
    )
    check(tmp_path, job, [Kill(3, ranks=(0,))])


def test_lightning_fabric(tmp_path):
    job = JobDescription("lightning_fabric.py", preload=LIGHTNING, options=STRICT)
    check(tmp_path, job, random_kills(3, steps=18, ranks=2))
