"""Warm-ups leave the job's files alone, and its trackers continue one run."""

from __future__ import annotations

import dataclasses
import io
import json
import os

import pytest
import torch

from keepstep.transparent.journal.operations import MAX_OPERATIONS
from tests.support.trackers import WANDB_OFFLINE, tensorboard_scalars, wandb_rows
from tests.transparent.harness import JobDescription, Kill, assert_equivalent, run_protected
from tests.transparent.harness.runs import shared_baseline
from tests.transparent.test_libraries import LIBRARIES, LIGHTNING


def _earlier_snapshot() -> bytes:
    torch.save({"model": {"weight": torch.eye(8), "bias": torch.zeros(8)}, "step": 2}, data := io.BytesIO())
    return data.getvalue()


OWN_FILES = JobDescription(
    "own_files.py",
    inputs={"work/input": b"", "samples/stale": b"", "snapshot.pt": _earlier_snapshot()},
    ignored=["out/train-*.log"],
)


@pytest.mark.parametrize(
    "mechanism", ["auto", "redirect", pytest.param("auto", id="auto-root", marks=pytest.mark.root)]
)
def test_script_that_manages_its_own_files(tmp_path, mechanism):
    job = dataclasses.replace(OWN_FILES, arguments=["native"] if mechanism == "auto" else [])
    baseline = shared_baseline(tmp_path / "baseline", job)
    plan = [Kill(3, ranks=(0,)), Kill(9, at="saving", ranks=(0,)), Kill(17), Kill(22, ranks=(0,))]
    job = dataclasses.replace(job, environment={"KEEPSTEP_SANDBOX": mechanism})
    outcome = run_protected(tmp_path / "job", job, plan)
    assert_equivalent(baseline, outcome)
    (log,) = outcome.outputs.glob("out/train-*.log")
    steps = [line for line in log.read_text().splitlines() if line.startswith("step")]
    assert steps == [f"step {step}" for step in range(2, 30)]


@pytest.mark.parametrize(
    ("framework", "preload"),
    [("plain", ()), ("hugging_face", LIBRARIES), ("lightning", LIGHTNING)],
    ids=["plain", "hugging-face", "lightning"],
)
def test_trackers_continue_one_run(tmp_path, framework, preload):
    environment = WANDB_OFFLINE | {"WANDB_CACHE_DIR": str(tmp_path), "WANDB_CONFIG_DIR": str(tmp_path)}
    job = JobDescription("tracked.py", [framework], preload=preload, environment=environment)
    plan = [Kill(4, ranks=(0,)), Kill(11, ranks=(0,))]
    outcome = run_protected(tmp_path / "job", job, plan if framework == "plain" else plan[:1])
    assert outcome.exit_code == 0 and not outcome.pending, outcome.describe()
    assert [one["steps_lost"] for one in outcome.incidents] == [0] * len(outcome.kills), outcome.describe()
    assert sum(len(one["victims"]) for one in outcome.incidents) == len(outcome.kills), outcome.describe()
    assert not outcome.leftovers

    losses = pytest.approx(json.loads((outcome.outputs / "losses.json").read_text()), rel=1e-6)
    scalars = tensorboard_scalars(outcome.outputs)
    (run,) = {run for run, _ in scalars}
    assert [value for _, value in scalars[run, "train/loss"]] == losses
    assert len(list((outcome.outputs / run).glob("events.out.*"))) == 1
    rows = wandb_rows(outcome.outputs)
    assert [row["train/loss"] for _, row in rows if "train/loss" in row] == losses
    assert [step for step, _ in rows] == list(range(len(rows)))
    if framework == "lightning":
        assert os.listdir(outcome.outputs / "lightning_logs") == ["version_0"]


def test_a_full_journal_makes_the_job_unverified_for_a_few_steps(tmp_path):
    job = JobDescription("appending.py", ["--steps", "20", "--burst", str(MAX_OPERATIONS + 1)], spares=0)
    outcome = run_protected(tmp_path, job)

    notes = [note for note in outcome.ledger("note") if note.get("check") == "census"]
    assert [note["outcome"] for note in notes] == ["passed", "failed", "passed"], outcome.describe()
    assert notes[1]["step"] == 4 and f"more than {MAX_OPERATIONS} file operations" in notes[1]["detail"]
