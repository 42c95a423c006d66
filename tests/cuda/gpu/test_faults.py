"""Other faults than a kill, and planned interruptions, give torchrun's weights."""

from __future__ import annotations

import dataclasses
import signal
from pathlib import Path

import pytest

from tests.cuda.gpu.jobs import TIMEOUT_S, assert_ends_like, own_loop, with_faults
from tests.cuda.gpu.scripts.gpu_errors import ERRORS
from tests.transparent.harness import Kill, Stop, assert_continues, check, run_protected, shared_baseline
from tests.transparent.harness.life_cycle import MIGRATION
from tests.transparent.test_rehearsal import rehearsed

pytestmark = [pytest.mark.timeout(4 * TIMEOUT_S), pytest.mark.usefixtures("baselines")]


@pytest.mark.parametrize("error", ERRORS)
def test_gpu_error(tmp_path: Path, error: str) -> None:
    baseline = shared_baseline(tmp_path / "baseline", own_loop())
    outcome = run_protected(tmp_path / "protected", own_loop(f"--error {error}"))
    assert_ends_like(baseline, outcome, incidents=1)
    assert outcome.incidents[0]["rank"] == 1
    assert "Exception in thread" not in outcome.console, outcome.describe()


def test_stopped_rank(tmp_path: Path) -> None:
    baseline = shared_baseline(tmp_path / "baseline", own_loop())
    job = with_faults(own_loop(), "rank=1,step=6,at=backward,kind=stop")
    assert_ends_like(baseline, run_protected(tmp_path / "protected", job), incidents=1)


@pytest.mark.parametrize("parallel", ["ddp", "fsdp2"])
def test_lost_node(tmp_path: Path, parallel: str) -> None:
    check(tmp_path, own_loop(f"--parallel {parallel} --steps 30", nodes=2), [Kill(16, node=True)])


def test_migration(tmp_path: Path) -> None:
    [incident] = check(tmp_path, own_loop("--steps 60"), [MIGRATION]).incidents
    assert (incident["resolution"], incident["steps_recomputed"]) == ("moved", 0)


def test_rehearsal(tmp_path: Path) -> None:
    job = own_loop("--parallel fsdp2 --steps 60", spares=0)
    outcome, _ = rehearsed(tmp_path, job, 0)
    assert_ends_like(shared_baseline(tmp_path / "baseline", job), outcome, incidents=1)


@pytest.mark.parametrize(
    "arguments", ["--parallel fsdp2", "--model lstm --precision float32"], ids=["fsdp2", "lstm"]
)
def test_stop_and_resume(tmp_path: Path, arguments: str) -> None:
    job = dataclasses.replace(own_loop(arguments), checkpoints=tmp_path / "checkpoints")
    first = run_protected(tmp_path / "first", job, [Stop(8, number=signal.SIGTERM, launcher_only=True)])
    resumed = run_protected(tmp_path / "resumed", job, after=first)
    assert resumed.announcements[0].step > 8, resumed.describe()
    assert_continues(shared_baseline(tmp_path / "baseline", job), first, resumed)
