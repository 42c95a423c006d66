"""A resumed job names the inputs of its setup that have changed, until they are applied."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest

from tests.transparent.harness import Call, JobDescription, Kill, Stop, run_protected

SCRIPT = """
import json, os, sys

settings = {"decay": float(os.environ.get("DECAY", 0))}
for name in ("run.json", "override.json"):
    if os.path.exists(name):
        with open(name) as file:
            settings.update(json.load(file))

import torch
import torch.distributed as dist

if os.path.exists("late.yaml"):
    open("late.yaml").close()
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
optimizer = torch.optim.SGD(model.parameters(), settings["lr"], weight_decay=settings["decay"])
for step in range(100_000):
    model(torch.ones(2)).square().sum().backward()
    optimizer.step()
    optimizer.zero_grad()
"""
CHANGES = (
    "the file run.json has changed",
    "the file late.yaml is new",
    "the environment variable DECAY was not set and is `0.5`",
    "the arguments had `--note a` and have `--note b`",
)


@pytest.mark.timeout(600)
def test_edits_during_a_job_are_named_until_they_are_applied(tmp_path: Path) -> None:
    def edit(*_: object) -> None:
        folder = tmp_path / "first/outputs"
        for name, text in {"run.json": '{"lr": 0.001}', "override.json": "{}", "late.yaml": "a: 1"}.items():
            (folder / "swap").write_text(text)
            (folder / "swap").rename(folder / name)

    def resume(name: str, *options: str, **changes: object) -> str:
        step = int(max(job.checkpoints.glob("step-*/manifest.json")).parent.name.split("-")[1])
        plan = [Stop(step + 1, saved=True)]
        run = run_protected(
            tmp_path / name,
            dataclasses.replace(job, options=(*job.options, *options), **changes),
            plan,
            after=first,
        )
        assert not run.pending, run.describe()
        return " ".join(run.console.split())

    (script := tmp_path / "train.py").write_text(SCRIPT)
    job = JobDescription(
        script,
        ["--note", "a"],
        inputs={"run.json": b'{"lr": 0.01}'},
        options=("--checkpoint-every", "2steps"),
        checkpoints=tmp_path / "saved",
    )
    # Both ranks are replaced after the edit, so no process that saves has read the original file.
    plan = [
        Call(3, edit),
        *(Kill(5 + 4 * n, ranks=(n % 2,)) for n in range(3)),
        Stop(18, saved=True),
    ]
    first = run_protected(tmp_path / "first", job, plan)
    job = dataclasses.replace(
        job, arguments=["--note", "b"], inputs={}, spares=0, environment={"DECAY": "0.5"}
    )

    console = resume("ignored", environment={"DECAY": "0.5", "KEEPSTEP_RESUME_DESPITE": "arguments"})
    assert [console.count(change) for change in CHANGES] == [1] * 4, console
    assert "start the job with --resume-with-changes" in console and "the same run" not in console

    console = resume("applied", "--resume-with-changes")
    assert [console.count(change) for change in CHANGES] == [1] * 4, console
    assert "no longer the same run" in console and "the file override.json is new" in console

    console = resume("unchanged", "--resume-with-changes")
    assert "the same run" not in console and "stay in effect" not in console, console
