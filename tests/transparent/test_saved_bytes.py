"""A replacement's `torch.save` writes the bytes that the lost rank would have written."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.transparent.harness import (
    JobDescription,
    Kill,
    Stop,
    assert_continues,
    run_baseline,
    run_protected,
)

pytestmark = pytest.mark.timeout(400)


def test_files_are_identical_after_restores_from_a_replica_a_mirror_and_a_checkpoint(tmp_path: Path) -> None:
    options = ("--redundancy", "mirror", "--checkpoint-every", "4steps")
    job = JobDescription(
        "saving.py", ["--name", "second try"], spares=2, options=options, checkpoints=tmp_path / "saved"
    )
    baseline = run_baseline(tmp_path / "baseline", job)
    plan = [Kill(3, ranks=(1,)), Kill(7, ranks=(0, 1)), Kill(13, ranks=(0,)), Stop(16, saved=True)]
    first = run_protected(tmp_path / "first", job, plan)
    assert [bool(one.get("rebuilt_from_mirrors")) for one in first.incidents[:3]] == [False, True, False]
    assert_continues(baseline, first, run_protected(tmp_path / "second", job, after=first))
