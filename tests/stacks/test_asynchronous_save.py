"""A failure during `dcp.async_save` is recovered, and the checkpoint is whole. The script loads each one."""

from __future__ import annotations

import dataclasses

from tests.stacks.checks import MARKS, SCRIPTS, check_exact_recoveries
from tests.transparent.harness import (
    JobDescription,
    Kill,
    Stop,
    assert_continues,
    assert_equivalent,
    check,
    random_kills,
    run_baseline,
    run_protected,
)
from tests.transparent.harness.commands import command
from tests.transparent.test_migration import assert_every_segment_ran_once

pytestmark = MARKS


def saving_job(*arguments, **options):
    return JobDescription(SCRIPTS / "asynchronous_save.py", arguments, volatile=("*.metadata",), **options)


def test_kills_in_each_phase_of_a_save(tmp_path):
    kills = [
        Kill(at="begun"),
        Kill(12, at="writing", ranks=(0,)),
        Kill(24, at="writing"),
        Kill(36, at="renamed", ranks=(0,)),
        Kill(at="last"),
    ]
    outcome = check(tmp_path, saving_job(), kills)
    assert "protection off" not in outcome.console
    assert not any("inexact_reason" in incident for incident in outcome.incidents), outcome.describe()


def test_large_sharded_state_comes_from_the_mirror(tmp_path):
    job = saving_job("--sharded", "--ballast-mib=65", "--first=24", "--steps=48")
    check_exact_recoveries(tmp_path, job, Kill(at="writing", ranks=(0,)), Kill(at="writing"))


def test_large_replicated_state_comes_from_a_replica(tmp_path):
    job = saving_job("--ballast-mib=65", "--steps=36")
    outcome = check(tmp_path, job, [Kill(12, at="writing", ranks=(0,)), Kill(24, at="renamed")])
    assert "protection off" not in outcome.console


def test_job_that_is_stopped_during_a_save_completes_it_when_resumed(tmp_path):
    baseline = run_baseline(tmp_path / "baseline", saving_job("--steps=12"))
    job = saving_job("--steps=12", options=("--checkpoint-every", "9steps"), checkpoints=tmp_path / "saved")
    first = run_protected(tmp_path / "first", job, [Stop(9, saved=True)])
    second = run_protected(tmp_path / "second", job, after=first)
    assert second.announcements[0].step == 9, second.describe()
    assert_continues(baseline, first, second)


def test_random_kills_leave_every_checkpoint_whole(tmp_path):
    job = JobDescription(SCRIPTS / "frequent_saves.py", ranks=3, volatile=("*.metadata",))
    baseline = run_baseline(tmp_path / "baseline", dataclasses.replace(job, arguments=["--wait"]))
    outcome = run_protected(tmp_path / "protected", job, random_kills(6, steps=60, ranks=3))
    assert_equivalent(baseline, outcome)
    files = outcome.files()
    assert sum(name.endswith(".metadata") for name in files) == 42 and "final/keys-2" in files


def test_rank_migrates_between_saves(tmp_path):
    job = saving_job("--steps=120")
    assert_every_segment_ran_once(check(tmp_path, job, [command("migrate", "--rank", "0")]))
