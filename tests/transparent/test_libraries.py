"""Unmodified scripts for the popular training libraries recover exactly."""

from __future__ import annotations

import re
import signal

import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import load_file

from tests.transparent.harness import (
    JobDescription,
    Kill,
    Stop,
    check,
    random_kills,
)
from tests.transparent.harness.drills import Drills
from tests.transparent.harness.life_cycle import MIGRATION, LifeCycle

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


class TestHuggingFaceTrainer(LifeCycle):
    job = JobDescription(
        "hf_trainer.py",
        ["--long"],
        preload=LIBRARIES,
        volatile=TIMINGS,
        options=(*STRICT, "--checkpoint-every", "55steps"),
    )
    plan = (
        Kill(2, ranks=(0,)),
        Drills(),
        Kill(9, at="evaluation"),
        Kill(14, at="saving", ranks=(0,)),
        Kill(18),
        Stop(26, number=signal.SIGTERM, launcher_only=True),
        MIGRATION,
        Kill(at="after the loop", ranks=(0,)),
    )

    @pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
    def test_plain_pytorch_loads_the_weights_that_the_trainer_has_saved(self, runs):
        expected = load_file(runs.baseline.outputs / "run/checkpoint-55/model.safetensors")
        state = {"model": {name: torch.empty_like(weight) for name, weight in expected.items()}}
        dcp.load(state, checkpoint_id=max(runs.folder.glob("checkpoints/step-*/manifest.json")).parent)
        torch.testing.assert_close(state["model"], expected, rtol=0, atol=0)


def test_hugging_face_trainer_with_peft(tmp_path):
    job = JobDescription(
        "hf_trainer.py", ["--peft", "--workers"], preload=LIBRARIES, volatile=TIMINGS, options=STRICT
    )
    check(tmp_path, job, [Drills(), *random_kills(2, steps=25, ranks=2)])


def test_each_heap_walk_of_a_trainer_equals_a_full_one(tmp_path):
    job = JobDescription(
        "hf_trainer.py", ["--peft", "--full-walks"], preload=LIBRARIES, volatile=TIMINGS, options=STRICT
    )
    outcome = check(tmp_path, job, [Kill(13)])
    counts = re.findall(r"equal to a full walk: (\d+) of (\d+)", outcome.console)
    assert len(counts) >= 2 * 25, outcome.describe()
    batched, total = map(int, counts[-1])
    assert batched > 0.85 * total


def test_trl_sft_trainer(tmp_path):
    check(
        tmp_path,
        JobDescription("trl_sft.py", preload=LIBRARIES, options=STRICT),
        [Drills(), *random_kills(2, steps=21, ranks=2)],
    )


def test_trl_grpo_trainer(tmp_path):
    check(
        tmp_path,
        JobDescription("trl_grpo.py", preload=LIBRARIES, options=STRICT),
        [Kill(3, ranks=(0,)), Drills(), Kill(8)],
    )


def test_accelerate(tmp_path):
    plan = [Kill(2, ranks=(0,)), Kill(6, at="evaluation"), Drills(), Kill(13)]
    check(tmp_path, JobDescription("accelerate_loop.py", preload=LIBRARIES, options=STRICT), plan)


LIGHTNING_PLANS = {
    "two kills": [Kill(6, at="evaluation", ranks=(0,)), Drills(), Kill(19)],
    "four kills": [
        Kill(2),
        Kill(6, at="evaluation", ranks=(0,)),
        Kill(12, at="saving", ranks=(0,)),
        Drills(),
        Kill(19),
    ],
}


@pytest.mark.parametrize("plan", LIGHTNING_PLANS.values(), ids=LIGHTNING_PLANS)
def test_lightning_trainer(tmp_path, plan):
    job = JobDescription("lightning_trainer.py", ["--workers"], preload=LIGHTNING, options=STRICT)
    check(tmp_path, job, plan)


def test_lightning_trainer_with_fsdp(tmp_path):
    job = JobDescription(
        "lightning_sharded.py", preload=LIGHTNING, options=(*STRICT, "--redundancy", "mirror")
    )
    check(tmp_path, job, [Drills(), Kill(3, ranks=(0,))])


def test_lightning_fabric(tmp_path):
    job = JobDescription("lightning_fabric.py", preload=LIGHTNING, options=STRICT)
    check(tmp_path, job, [Drills(), *random_kills(3, steps=30, ranks=2)])
