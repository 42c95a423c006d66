"""Unmodified scripts on NCCL recover bit for bit, and DDP's buckets still overlap with the backward pass."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest

from keepstep.transparent.collectives.log import SHARD_LIMIT_VARIABLE
from tests.transparent.harness import Job, Kill, assert_continues, check, run_baseline, run_protected

pytestmark = [pytest.mark.timeout(300), pytest.mark.usefixtures("baselines")]

UNMODIFIED = Path(__file__).parent / "scripts" / "unmodified.py"


def test_ddp_and_other_collectives(tmp_path: Path) -> None:
    kills = [Kill(2, ranks=(2,), at="before backward"), Kill(6, ranks=(0,), at="communicated")]
    check(tmp_path, Job(UNMODIFIED, ["10"], ranks=3, baseline="keepstep", timeout_s=120), kills)


def test_hsdp_with_a_trimmed_log(tmp_path: Path) -> None:
    job = Job(
        "sharded.py", ["hsdp", "6", "cuda"], ranks=4, environment={SHARD_LIMIT_VARIABLE: "0"}, timeout_s=120
    )
    outcome = check(tmp_path, job, [Kill(2, ranks=(1,), at="reduced")])
    assert [incident.get("restarted_in_place", []) for incident in outcome.incidents] == [[0]]


def test_fsdp_is_rebuilt_from_mirrors(tmp_path: Path) -> None:
    job = Job(
        "unreplicated.py",
        ["fsdp", "6", "cuda"],
        options=("--redundancy", "mirror"),
        environment={SHARD_LIMIT_VARIABLE: "0"},
        baseline="keepstep",
        timeout_s=120,
    )
    [incident] = check(tmp_path, job, [Kill(3, ranks=(1,), at="reduced")]).incidents
    assert sorted(incident["rebuilt_from_mirrors"]) == ["0", "1"]


def test_fsdp_resumes_from_what_a_survivor_has_saved(tmp_path: Path) -> None:
    options = ("--checkpoint-every", "5steps", "--max-restarts", "0", "--spare-timeout", "0.1")
    job = Job("preempted.py", ["fsdp", "cuda"], spares=0, baseline="keepstep")
    baseline = run_baseline(tmp_path / "baseline", job)
    job = dataclasses.replace(job, options=options, checkpoints=tmp_path / "checkpoints")
    first = run_protected(tmp_path / "first", job, [Kill(8, at="reduced")])
    second = run_protected(tmp_path / "second", job, after=first)
    assert second.announcements[0].step == 8, first.describe()
    assert "saved step" in second.console, second.describe()
    assert_continues(baseline, first, second)
