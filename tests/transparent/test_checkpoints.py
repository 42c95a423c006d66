"""Unmodified scripts continue bit for bit in a new job, from checkpoints that plain PyTorch can load."""

from __future__ import annotations

import dataclasses
import hashlib
import json
import signal
import tempfile
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from keepstep.cli import main
from keepstep.exit_codes import EXIT_USAGE
from tests.transparent.harness import (
    STEP,
    JobDescription,
    Kill,
    Outcome,
    Stop,
    assert_continues,
    run_baseline,
    run_protected,
)

pytestmark = [pytest.mark.timeout(600), pytest.mark.filterwarnings("ignore:torch.distributed is disabled")]


def without_replacements(job: JobDescription) -> JobDescription:
    return dataclasses.replace(
        job, spares=0, options=(*job.options, "--max-restarts", "0", "--spare-timeout", "0.1")
    )


def resolutions(run: Outcome) -> list[tuple[str, int]]:
    return [(one["resolution"], one["steps_lost"]) for one in run.incidents if one["victims"]]


def first_step(run: Outcome) -> int:
    return min(one.step for one in run.announcements if one.place == STEP)


def newest(job: JobDescription) -> Path:
    return max(job.checkpoints.glob("step-*/manifest.json")).parent


def complete_checkpoints(job: JobDescription) -> dict[Path, bytes]:
    manifests = job.checkpoints.glob("step-*/manifest.json")
    return {path: path.read_bytes() for manifest in manifests for path in manifest.parent.iterdir()}


def step_of(checkpoint: Path) -> int:
    return json.loads((checkpoint / "manifest.json").read_text())["step"]


def assert_plain_pytorch_loads(checkpoint: Path, baseline: Outcome, *ignored: str) -> None:
    """Compare with the state dict that preempted.py has logged."""
    file = baseline.folder / "converted.pt"
    dcp_to_torch_save(checkpoint, file)
    saved = torch.load(file)
    logged = (baseline.outputs / "weights0.jsonl").read_text().splitlines()[step_of(checkpoint)]
    digests = {
        name: hashlib.sha256(one.numpy().tobytes()).hexdigest()[:8] for name, one in saved["model"].items()
    }
    assert digests | dict.fromkeys(ignored) == json.loads(logged) | dict.fromkeys(ignored)
    assert saved["optimizer"]["state"]["body.0.weight"]["exp_avg"].shape == (7, 8)
    with tempfile.TemporaryDirectory() as folder:
        assert main.run(["checkpoint", "export", str(checkpoint), folder]) == 0
        torch.testing.assert_close(load_file(f"{folder}/model.safetensors"), saved["model"], rtol=0, atol=0)


def test_ddp_job_survives_power_cuts_a_damaged_checkpoint_and_a_rollback(tmp_path: Path) -> None:
    arguments = ["--epochs", "3", "--workers", "1"]  # the script also resumes from a snapshot of its own
    job = JobDescription(
        "epochs.py", arguments, options=("--checkpoint-every", "1steps"), checkpoints=tmp_path / "checkpoints"
    )
    baseline = run_baseline(tmp_path / "baseline", job)
    first = run_protected(tmp_path / "first", job, [Stop(11, saved=True)])
    start = step_of(newest(job))

    before = complete_checkpoints(job)
    changed = dataclasses.replace(job, arguments=["--epochs", "4", *arguments[2:]])
    refused = run_protected(tmp_path / "refused", changed, after=first)
    assert refused.exit_code == EXIT_USAGE and not refused.announcements, refused.describe()
    console = " ".join(refused.console.split())
    assert "had `--epochs 3` and have `--epochs 4`" in console and "torch.distributed.checkpoint" in console
    assert before == complete_checkpoints(job)

    second = run_protected(
        tmp_path / "second", job, [Kill(start, ranks=(0,)), Stop(start + 5, saved=True)], after=first
    )
    assert first_step(second) == start
    assert resolutions(second) == [("rebuilt", 0)]

    damaged = max(newest(job).glob("*.distcp"), key=lambda path: path.stat().st_size)
    damaged.write_bytes(damaged.read_bytes()[::-1])
    step, job = step_of(damaged.parent), dataclasses.replace(job, options=())
    third = run_protected(tmp_path / "third", job, [Kill(20, ranks=(0, 1), at="evaluation")], after=first)
    assert start <= first_step(third) < step and "does not match its checksum" in " ".join(
        third.console.split()
    )
    assert resolutions(third)[-1][0] == "rollback"
    assert_continues(baseline, first, second, third)


def test_fsdp_job_loses_no_step_to_sigterm_or_to_the_lack_of_a_spare(tmp_path: Path) -> None:
    job = JobDescription("preempted.py", ["fsdp"], checkpoints=tmp_path / "checkpoints")
    baseline = run_baseline(tmp_path / "baseline", job)
    first = run_protected(tmp_path / "first", job, [Stop(4, number=signal.SIGTERM)])
    stopped = newest(job)
    assert "the script's handler has stopped it" in first.console, first.describe()
    assert_plain_pytorch_loads(stopped, baseline)

    alone = without_replacements(job)
    second = run_protected(tmp_path / "second", alone, [Kill(11, at="reduced")], after=first)
    assert first_step(second) == step_of(stopped) >= 4
    assert step_of(newest(job)) == 11, second.describe()
    # The buffer is that of the interrupted step, and only the lost rank could name its frozen shard.
    assert_plain_pytorch_loads(newest(job), baseline, "calls", "table.weight")

    third = run_protected(tmp_path / "third", job, [Kill(12, at="reduced")], after=first)
    assert first_step(third) == 11
    assert resolutions(third) == [("rebuilt", 0)]
    assert_continues(baseline, first, second, third)


def test_hsdp_survivors_save_a_dead_rank_from_its_replica(tmp_path: Path) -> None:
    job = JobDescription("preempted.py", ["hsdp"], ranks=4, checkpoints=tmp_path / "checkpoints")
    baseline = run_baseline(tmp_path / "baseline", job)
    first = run_protected(
        tmp_path / "first",
        without_replacements(job),
        [Kill(9, ranks=(2,), at="reduced")],
    )
    assert step_of(newest(job)) == 9, first.describe()
    assert_plain_pytorch_loads(newest(job), baseline, "calls")
    second = run_protected(tmp_path / "second", job, after=first)
    assert first_step(second) == 9
    assert_continues(baseline, first, second)


def test_plain_pytorch_gets_every_zero_partition_from_its_owner(tmp_path: Path) -> None:
    job = JobDescription(
        "preempted.py",
        ["zero"],
        options=("--checkpoint-every", "5steps"),
        checkpoints=tmp_path / "checkpoints",
    )
    run = run_protected(tmp_path / "run", without_replacements(job), [Kill(8, at="reduced")])
    assert step_of(newest(job)) == 8, run.describe()
    for manifest in job.checkpoints.glob("step-*/manifest.json"):
        assert_plain_pytorch_loads(manifest.parent, run, "calls")
