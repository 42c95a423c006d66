"""A restore that has to read its epoch again: what the job shows of it, and which deadlines it has."""

from __future__ import annotations

import dataclasses
import json
import os
import re
import signal
import subprocess
import time
from pathlib import Path

import pytest

from tests.support.job import KEEPSTEP
from tests.transparent.harness import (
    Call,
    JobDescription,
    Kill,
    Stop,
    assert_continues,
    assert_equivalent,
    run_baseline,
    run_protected,
)
from tests.transparent.harness.outcome import SentKill

pytestmark = pytest.mark.timeout(600)

WAIT_S = 200
# Without progress, a replacement would be given up after about 20 s.
SHORT_TIMEOUTS = ("--timeouts", "setup=8,communicator=2", "--drill-interval", "0")


def described(tmp_path, *arguments, source="workers", **options):
    (tmp_path / "told").mkdir()
    return JobDescription(
        "rereading.py",
        ["--told", str(tmp_path / "told"), "--source", source, *arguments],
        preload=["datasets"] if source == "datasets" else (),
        environment={"HF_HOME": str(tmp_path / "cache")},
        unverified="drill",
        **options,
    )


def ask(run_dir: Path, *words: str) -> str:
    command = [*KEEPSTEP, *words, "--run", str(run_dir)]
    return subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=True).stdout


def await_status(run_dir: Path, condition):
    deadline_s = time.monotonic() + WAIT_S
    while not condition(status := json.loads(ask(run_dir, "status", "--json"))):
        assert time.monotonic() < deadline_s, status
        time.sleep(0.5)
    return status


def is_reading(status) -> bool:
    return bool(status["rereading"] and status["rereading"]["done"])


def kill(status, *, worker: int) -> SentKill:
    [row] = [row for row in status["workers"] if row["worker"] == worker]
    os.kill(row["pid"], signal.SIGKILL)
    return SentKill(kill=Kill(), workers=(worker,), ranks=(1,), step=0, time_s=0.0)


@pytest.mark.parametrize("source", ["workers", "datasets"])
def test_recovery_shows_its_rereading_and_outlasts_the_timeouts(tmp_path, source):
    job = described(tmp_path, "--epochs", "260", "--timeout", "5", source=source, options=SHORT_TIMEOUTS)
    seen = {}

    def fail(run_dir: Path) -> None:
        seen["before"] = await_status(run_dir, lambda status: status["rereading_needed"])
        seen["text before"] = ask(run_dir, "status")
        (tmp_path / "told/slow").touch()
        seen["kill"] = kill(seen["before"], worker=1)
        seen["during"] = await_status(run_dir, is_reading)
        seen["text during"] = ask(run_dir, "status")
        await_status(run_dir, lambda status: not status["rereading"])
        (tmp_path / "told/slow").unlink()

    baseline = run_baseline(tmp_path / "baseline", job)
    outcome = run_protected(tmp_path / "protected", job, [Call(200, fail)])
    outcome.kills.append(seen["kill"])
    assert_equivalent(baseline, outcome)
    assert seen["before"]["rereading_needed"]["seconds"] >= 2
    assert re.search(r"would now spend about \d+ s on reading", seen["text before"])
    assert (seen["during"]["state"], seen["during"]["rereading"]["rank"]) == ("recovering", 1)
    assert "rank 1 is reading" in seen["text during"]
    assert len(re.findall(r"rank 1 is reading .*: \d+% after \d+ s, about \d+ s left", outcome.console)) >= 2
    assert "rank 1 has read" in outcome.console


def test_rereading_that_stands_still_twice_ends_the_job(tmp_path):
    job = described(tmp_path, "--epochs", "200", options=SHORT_TIMEOUTS)
    plan = [Call(80, lambda _: (tmp_path / "told/stuck").touch()), Kill(90)]
    outcome = run_protected(tmp_path / "protected", job, plan)
    assert outcome.exit_code == 1, outcome.describe()
    assert outcome.console.count("its reading of the DataLoader of Corpus has not advanced for 8 s") >= 2
    assert "a replacement has not helped" in outcome.console


def test_resume_shows_its_rereading_and_outlasts_the_timeouts(tmp_path):
    job = described(tmp_path, "--epochs", "140", options=SHORT_TIMEOUTS, checkpoints=tmp_path / "saved")
    baseline = run_baseline(tmp_path / "baseline", job)
    first = run_protected(tmp_path / "first", job, [Stop(120, number=signal.SIGTERM, launcher_only=True)])
    (tmp_path / "told/slow").touch()
    second = run_protected(tmp_path / "second", dataclasses.replace(job, spares=0))
    assert_continues(baseline, first, second)
    assert re.search(r"rank \d is reading .* left \(and 1 other worker\)", second.console), second.console
    assert not second.incidents[1:] and "has not advanced" not in second.console


# ---- migrations ----


def migrating_job(tmp_path: Path, source: str, *arguments: str) -> JobDescription:
    """Return a job that is far into its second epoch at step 250."""
    options = {"options": ("--drill-interval", "0"), "ignored": ("events-*.log",)}
    return described(tmp_path, "--epochs", "20", "480", "--events", *arguments, source=source, **options)


def events(tmp_path: Path) -> list[str]:
    return (tmp_path / "protected/outputs/events-1.log").read_text().splitlines()


def pid_of_rank(status, rank: int) -> int:
    return next(row["pid"] for row in status["workers"] if row["rank"] == rank)


@pytest.mark.parametrize("source", ["workers", "persistent", "spawned", "datasets"])
def test_target_catches_up_while_the_rank_trains(tmp_path, source):
    check_catch_up(tmp_path, migrating_job(tmp_path, source))


def check_catch_up(tmp_path: Path, job: JobDescription) -> None:
    seen = {}

    def migrate(run_dir: Path) -> None:
        ask(run_dir, "migrate", "--rank", "1")
        seen["status"] = await_status(run_dir, lambda status: status["state"] == "running")

    baseline = run_baseline(tmp_path / "baseline", job)
    plan = [
        Call(250, migrate, pace_s=1.0),
        Call(470, lambda _: seen.update(events=events(tmp_path))),
        Kill(480),
    ]
    outcome = run_protected(tmp_path / "protected", job, plan)
    assert_equivalent(baseline, outcome)
    assert "the target of rank 1, has read" in outcome.console, outcome.console
    # The sandbox has dropped the lines of what the target read ahead.
    own = [event for event in seen["events"] if event.endswith(f" {pid_of_rank(seen['status'], 1)}")]
    samples_in_pause = [event.split()[0] for event in own].index("step")
    assert samples_in_pause < 120, "of at least 460"
    assert sum(event.startswith("sample") for event in own) > 120


def test_migration_that_is_abandoned_while_its_target_reads_leaves_the_job_untouched(tmp_path):
    job = migrating_job(tmp_path, "workers")
    seen = {}

    def lose_targets(run_dir: Path) -> None:
        (tmp_path / "told/slow").touch()
        seen["before"] = await_status(run_dir, bool)
        ask(run_dir, "migrate", "--rank", "1", "--wait", "0")
        for _ in range(3):  # the migration is canceled when it has lost that many targets
            status = await_status(
                run_dir, lambda status: is_reading(status) and status["rereading"]["is_ahead"]
            )
            assert status["state"] == "running"
            worker = kill(status, worker=status["rereading"]["worker"]).workers[0]
            await_status(
                run_dir,
                lambda status, worker=worker: worker not in [row["worker"] for row in status["workers"]],
            )
        await_status(run_dir, lambda status: not status["moves"])

    job = dataclasses.replace(job, options=(*job.options, "--max-restarts", "9"))
    baseline = run_baseline(tmp_path / "baseline", job)
    outcome = run_protected(tmp_path / "protected", job, [Call(250, lose_targets)])
    assert_equivalent(baseline, outcome)
    assert not outcome.incidents
    assert {event.split()[1] for event in events(tmp_path)} == {str(pid_of_rank(seen["before"], 1))}


@pytest.mark.parametrize("source", ["workers", "datasets"])
def test_target_takes_the_rank_if_its_source_dies_while_it_reads(tmp_path, source):
    job = migrating_job(tmp_path, source)
    seen = {}

    def migrate_and_kill(run_dir: Path) -> None:
        (tmp_path / "told/slow").touch()
        ask(run_dir, "migrate", "--rank", "1", "--wait", "0")
        seen["status"] = await_status(run_dir, is_reading)
        seen["kill"] = kill(seen["status"], worker=1)
        await_status(run_dir, lambda status: is_reading(status) and not status["rereading"]["is_ahead"])
        (tmp_path / "told/slow").unlink()

    baseline = run_baseline(tmp_path / "baseline", job)
    outcome = run_protected(tmp_path / "protected", job, [Call(250, migrate_and_kill)])
    outcome.kills.append(seen["kill"])
    assert_equivalent(baseline, outcome)
    [incident] = outcome.incidents
    assert list(incident["replacements"].values()) == [seen["status"]["rereading"]["worker"]]
