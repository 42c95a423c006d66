"""Unmodified scripts for the popular training libraries recover exactly."""

from __future__ import annotations

from tests.transparent.harness import Job, Kill, check, random_kills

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
# Pickles differ in how they share equal strings, and the trainer's state has timings.
PICKLES = ("*.pt", "*.pth", "*.bin", "*.pkl", "*.ckpt", "*trainer_state.json")


def test_hugging_face_trainer(tmp_path):
    plan = [
        Kill(2, ranks=(0,)),
        Kill(9, at="evaluation"),
        Kill(14, at="saving", ranks=(0,)),
        Kill(18),
        Kill(25, at="after the loop", ranks=(0,)),
    ]
    check(tmp_path, Job("hf_trainer.py", preload=LIBRARIES, volatile=PICKLES, options=STRICT), plan)


def test_hugging_face_trainer_with_peft(tmp_path):
    job = Job("hf_trainer.py", ["--peft", "--workers"], preload=LIBRARIES, volatile=PICKLES, options=STRICT)
    check(tmp_path, job, random_kills(2, steps=25, ranks=2))


def test_trl_sft_trainer(tmp_path):
    check(tmp_path, Job("trl_sft.py", preload=LIBRARIES, options=STRICT), random_kills(2, steps=14, ranks=2))


def test_trl_grpo_trainer(tmp_path):
    check(tmp_path, Job("trl_grpo.py", preload=LIBRARIES, options=STRICT), [Kill(3, ranks=(0,)), Kill(8)])


def test_accelerate(tmp_path):
    plan = [Kill(2, ranks=(0,)), Kill(6, at="evaluation"), Kill(13)]
    check(tmp_path, Job("accelerate_loop.py", preload=LIBRARIES, volatile=PICKLES, options=STRICT), plan)


def test_lightning_trainer(tmp_path):
    plan = [Kill(2), Kill(6, at="evaluation", ranks=(0,)), Kill(12, at="saving", ranks=(0,)), Kill(19)]
    job = Job(
        "lightning_trainer.py", ["--workers"], preload=LIGHTNING, volatile=(*PICKLES, "*.csv"), options=STRICT
    )
    check(tmp_path, job, plan)
    # The logger reopens its file to append to it, so a repeated step repeats its lines.
    expected, actual = (
        set(next(tmp_path.glob(f"{run}/**/metrics.csv")).read_text().splitlines())
        for run in ("baseline", "protected")
    )
    assert actual == expected


def test_lightning_fabric(tmp_path):
    job = Job("lightning_fabric.py", preload=LIGHTNING, volatile=PICKLES, options=STRICT)
    check(tmp_path, job, random_kills(3, steps=18, ranks=2))
