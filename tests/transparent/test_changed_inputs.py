"""A resume refuses the user's changes to the inputs of its setup until they are applied, but no requeue."""

from __future__ import annotations

import dataclasses
import json
import signal
import time
import uuid
from pathlib import Path

import pytest

from keepstep.exit_codes import EXIT_USAGE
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

    refused = run_protected(
        tmp_path / "refused", dataclasses.replace(job, arguments=["--note", "a"]), after=first
    )
    console = " ".join(refused.console.split())
    assert refused.exit_code == EXIT_USAGE and CHANGES[0] in console and CHANGES[2] in console, console

    console = resume("ignored", environment={"DECAY": "0.5", "KEEPSTEP_RESUME_DESPITE": "arguments"})
    assert [console.count(change) for change in CHANGES] == [1] * 4, console
    assert "start the job with --resume-with-changes" in console and "the same run" not in console

    console = resume("applied", "--resume-with-changes")
    assert [console.count(change) for change in CHANGES] == [1] * 4, console
    assert "no longer the same run" in console and "the file override.json is new" in console

    console = resume("unchanged", "--resume-with-changes")
    assert "the same run" not in console and "stay in effect" not in console, console


REQUEUED = """
import json, os, time, uuid
import numpy as np
import torch

started, run_id = time.time(), uuid.uuid4().hex
scratch, tag, token = (os.environ[name] for name in ("WORK", "TAG", "HF_TOKEN"))
config = json.load(open("config.json"))
state = json.load(open("state.json"))
launch, scale = (open(name).read() for name in ("launch.txt", "scale.txt"))
scale = float(scale)
tokens = np.memmap("tokens.bin", np.uint8, "r")
history = np.fromfile(open("history.bin", "rb"), np.uint8).size
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
optimizer = torch.optim.SGD(model.parameters(), config["lr"])
for step in range(12):
    model(torch.ones(2)).square().sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    if torch.distributed.get_rank() == 0 and step == 1 and os.environ["REWRITES"]:
        for name, data in (("state.json", b'{"step": 1}'), ("history.bin", b"1" * history)):
            with open(name, "wb") as file:
                file.write(data)
print(f"rate {optimizer.param_groups[0]['lr']}, scale {scale}, token {tokens[step]}")
"""
LARGE_BYTES = 2 << 20


class Queue:
    """Launches one job again and again, as a batch script does."""

    def __init__(self, folder: Path, *, rewrites: bool) -> None:
        (folder / "train.py").write_text(REQUEUED)
        self._folder = folder
        self._rewrites = rewrites
        self._job_id = 4710
        self.first = None

    def run(self, *options: str, rate: float = 0.1, stop_step: int | None = None, **files: bytes):
        self._job_id += 1
        (scratch := self._folder / f"scratch-{'abcdefg'[self._job_id % 7]}").mkdir()
        inputs = {
            "config.json": json.dumps({"lr": rate, "out": f"runs/{self._job_id}"}).encode(),
            "launch.txt": f"{self._job_id} {time.strftime('%F %T')}".encode(),
            **{name.replace("_", "."): data for name, data in files.items()},
        }
        if self.first is None:
            large = bytes(LARGE_BYTES)
            inputs |= {"state.json": b"{}", "scale.txt": b"1", "tokens.bin": large, "history.bin": large}
        environment = {
            "SLURM_JOB_ID": str(self._job_id),
            "WORK": str(scratch),
            "TAG": f"exp-{uuid.uuid4()}",
            "HF_TOKEN": f"hf_{uuid.uuid4().hex}",
            "REWRITES": "1" * self._rewrites,
        }
        job = JobDescription(
            self._folder / "train.py",
            spares=0,
            options=options,
            environment=environment,
            inputs=inputs,
            checkpoints=self._folder / "saved",
        )
        plan = [] if stop_step is None else [Stop(stop_step, number=signal.SIGTERM, launcher_only=True)]
        outcome = run_protected(self._folder / str(self._job_id), job, plan, after=self.first)
        self.first = self.first or outcome
        return outcome


@pytest.mark.timeout(600)
def test_requeued_job_that_rewrites_its_inputs_resumes_by_itself(tmp_path: Path) -> None:
    queue = Queue(tmp_path, rewrites=True)
    queue.run(stop_step=4)
    last = queue.run()
    assert last.exit_code == 0 and "rate 0.1, scale 1.0, token 0" in last.console, last.describe()


@pytest.mark.timeout(600)
def test_edited_settings_and_data_are_refused_and_then_applied(tmp_path: Path) -> None:
    queue = Queue(tmp_path, rewrites=False)
    queue.run(stop_step=4)
    refused = queue.run(rate=0.001, scale_txt=b"2", tokens_bin=b"\7" * (LARGE_BYTES + 1))
    console = " ".join(refused.console.split())
    assert refused.exit_code == EXIT_USAGE and "pass --resume-with-changes" in console, refused.describe()
    assert "KEEPSTEP_RESUME_DESPITE=config.json,scale.txt,tokens.bin." in console, refused.describe()
    applied = queue.run("--resume-with-changes", rate=0.001)
    assert "rate 0.001, scale 2.0, token 7" in applied.console, applied.describe()
