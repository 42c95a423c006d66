"""With one hardware queue, survivors abort NCCL to read their GPUs, and nothing uses what the abort leaves behind."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest

from tests.cuda.lane import WITHOUT_NVLINK, Lane
from tests.transparent.harness import (
    JobDescription,
    Kill,
    Outcome,
    assert_continues,
    check,
    run_protected,
    shared_baseline,
)

pytestmark = [pytest.mark.timeout(900), pytest.mark.usefixtures("baselines", "stub")]

ONE_QUEUE = {"CUDA_DEVICE_MAX_CONNECTIONS": "1"}
KILL = Kill(6, at="behind")
ABORTED = "NCCL is aborted before it is read"


def job_of(layout: str, *queued: str, **options) -> JobDescription:
    script = Path(__file__).parent / "scripts" / "blocked_gpu.py"
    ranks = 4 if layout == "hsdp" else 2
    return JobDescription(
        script,
        [layout, *queued],
        ranks=ranks,
        environment=ONE_QUEUE | WITHOUT_NVLINK,
        timeout_s=400,
        **options,
    )


def checked_logs(outcome: Outcome) -> str:
    logs = "".join(path.read_text() for path in outcome.folder.glob("run*/logs/*.stderr"))
    assert "saw an invalid result" not in logs, outcome.describe()
    return logs


def test_hsdp_is_stashed_after_an_abort(tmp_path: Path) -> None:
    assert ABORTED in checked_logs(check(tmp_path, job_of("hsdp"), [KILL]))


def test_replicas_with_a_shared_mirror_need_no_abort(tmp_path: Path) -> None:
    job = dataclasses.replace(job_of("hsdp"), environment=ONE_QUEUE)
    assert ABORTED not in checked_logs(check(tmp_path, job, [KILL]))


def test_ddp_survivor_keeps_running_after_an_abort(tmp_path: Path) -> None:
    outcome = check(tmp_path, job_of("ddp"), [KILL])
    assert ABORTED in checked_logs(outcome)
    assert "restarted_in_place" not in outcome.incidents[0]


@pytest.mark.parametrize("queued", ["nothing", "launch"])
def test_mirrored_shard_needs_no_abort(tmp_path: Path, queued: str) -> None:
    assert ABORTED not in checked_logs(check(tmp_path, job_of("fsdp", queued), [KILL]))


def test_shard_whose_mirror_is_lost_is_stashed_after_an_abort(tmp_path: Path) -> None:
    outcome = check(tmp_path, job_of("fsdp", nodes=2, spares=1), [dataclasses.replace(KILL, node=True)])
    assert ABORTED in checked_logs(outcome)


@pytest.mark.parametrize(
    ("queued", "reason"),
    [
        ("broadcast", "no longer have the checksums"),
        ("stuck", "is still busy"),
        ("launch", "an NCCL launch is blocked"),
    ],
)
def test_job_rolls_back_if_the_abort_does_not_help(tmp_path: Path, queued: str, reason: str) -> None:
    job = job_of("hsdp", queued, spares=2, unverified="drills are turned off")
    baseline = shared_baseline(tmp_path / "baseline", job)
    # A step that is recorded for a drill waits for the GPU at each collective, so nothing would be queued behind one.
    options = ("--checkpoint-every", "4steps", "--timeouts", "abort=10", "--drill-interval", "0")
    job = dataclasses.replace(job, options=options, checkpoints=tmp_path / "checkpoints")
    outcome = run_protected(tmp_path / "protected", job, [KILL])
    assert_continues(baseline, outcome)
    assert reason in checked_logs(outcome) + outcome.console, outcome.describe()
    assert [incident["resolution"] for incident in outcome.incidents] == ["rollback"], outcome.describe()


@pytest.mark.parametrize("layout", ["ddp", "fsdp"])
def test_emergency_save_follows_an_abort(tmp_path: Path, layout: str) -> None:
    job = job_of(layout)
    baseline = shared_baseline(tmp_path / "baseline", job)
    options = ("--max-restarts", "0", "--spare-timeout", "0.1")
    job = dataclasses.replace(job, spares=0, options=options, checkpoints=tmp_path / "checkpoints")
    first = run_protected(tmp_path / "first", job, [KILL])
    assert ABORTED in checked_logs(first), first.describe()
    second = run_protected(tmp_path / "second", job, after=first)
    assert second.announcements[0].step == KILL.step, first.describe()
    assert_continues(baseline, first, second)


def test_model_aware_job_recovers(stub: Lane) -> None:
    stub.assert_recovers(
        "--parallel hsdp", "rank=1,step=5,at=backward", ranks=4, env=ONE_QUEUE, timeout_s=300
    )
