"""A job whose ranks have all died or restarted is saved from its agents' memory."""

from __future__ import annotations

import dataclasses
import shutil
import signal
from pathlib import Path

from keepstep.transparent.collectives.operations.log import SHARD_LIMIT_VARIABLE
from tests.transparent.harness import (
    WARM_UP,
    Call,
    JobDescription,
    Kill,
    Stop,
    assert_continues,
    run_baseline,
    run_protected,
)
from tests.transparent.test_outages import assert_resumes_without_loss

RESTARTING = {SHARD_LIMIT_VARIABLE: "0"}  # no survivor can replay its collectives


def check_saved_after_failed_warm_ups(folder: Path, job: JobDescription, kill: Kill) -> None:
    """The job rolls back after three warm-ups, to the step that it has saved from memory."""
    job = dataclasses.replace(
        job, options=("--checkpoint-every", "3steps"), checkpoints=folder / "checkpoints"
    )
    baseline = run_baseline(folder / "baseline", job)
    failures = [Kill(at=WARM_UP, ranks=kill.ranks[:1]) for _ in range(3)]
    failed = run_protected(folder / "failed", job, [kill, *failures])
    assert "no live rank holds state" in failed.console, failed.describe()
    assert {incident["steps_lost"] for incident in failed.incidents} == {0}, failed.describe()
    assert "may not be bit-identical" not in failed.console, failed.describe()
    assert_continues(baseline, failed)


def test_stash_and_mirror_are_saved_after_the_loss_of_a_node(tmp_path: Path) -> None:
    job = JobDescription("unreplicated.py", ["fsdp", "12"], nodes=2, environment=RESTARTING)
    check_saved_after_failed_warm_ups(tmp_path, job, Kill(8, at="before clipping", node=True))


def test_replicas_resume_from_one_stash(tmp_path: Path) -> None:
    job = JobDescription("sharded.py", ["hsdp", "10"], ranks=4, spares=2, environment=RESTARTING)
    check_saved_after_failed_warm_ups(tmp_path, job, Kill(8, ranks=(1, 2), at="before clipping"))


def test_stop_during_the_recovery_saves_the_last_step(tmp_path: Path) -> None:
    job = JobDescription("unreplicated.py", ["fsdp", "12"], nodes=2, checkpoints=tmp_path / "checkpoints")
    baseline = run_baseline(tmp_path / "baseline", job)
    plan = [Kill(7, ranks=(0, 1)), Stop(0, number=signal.SIGTERM, in_warm_up=True)]
    stopped = run_protected(tmp_path / "stopped", job, plan)
    assert "no live rank holds state" in stopped.console, stopped.describe()
    assert "its agent has left" not in stopped.console.partition("saved step")[0], stopped.describe()
    assert_resumes_without_loss(tmp_path, baseline, stopped)


def test_edit_before_the_save_is_noticed_by_the_resume(tmp_path: Path) -> None:
    script = shutil.copytree(Path(__file__).parent / "scripts", tmp_path / "scripts") / "unreplicated.py"
    text = script.read_text()
    job = JobDescription(
        script,
        ["fsdp", "12"],
        spares=0,
        options=("--max-restarts", "0"),
        checkpoints=tmp_path / "checkpoints",
    )
    baseline = run_baseline(tmp_path / "baseline", job)
    edit = Call(3, lambda _: script.write_text(text + "print('edited')\n"))
    failed = run_protected(tmp_path / "failed", job, [edit, Kill(7, ranks=(0, 1))])
    refused = run_protected(tmp_path / "refused", job, after=failed)
    assert "unreplicated.py has changed" in refused.console, refused.describe()
    script.write_text(text)
    assert_resumes_without_loss(tmp_path, baseline, failed)
