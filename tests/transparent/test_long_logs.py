"""A script with long histories passes drills, and recovers, resumes and migrates exactly."""

import signal
from dataclasses import replace

from tests.transparent.harness import (
    JobDescription,
    Kill,
    Stop,
    assert_continues,
    run_baseline,
    run_protected,
)
from tests.transparent.harness.drills import Drills
from tests.transparent.harness.life_cycle import MIGRATION, LifeCycle
from tests.transparent.test_changes import FLAG, edit, editable


class TestLongLogs(LifeCycle):
    job = JobDescription("long_log.py")
    plan = (
        Drills(),
        Kill(22, ranks=(0,)),
        Kill(32, ranks=(1,)),
        Stop(36, number=signal.SIGTERM, launcher_only=True),
        MIGRATION,
    )


def test_histories_survive_a_resume_with_more_steps(tmp_path):
    baseline = run_baseline(tmp_path / "baseline", TestLongLogs.job)
    script, job = editable(tmp_path, TestLongLogs.job)
    edit(script, "STEPS = 60", "STEPS = 40")
    first = run_protected(tmp_path / "first", job, [Stop(12, number=signal.SIGTERM, launcher_only=True)])
    edit(script, "STEPS = 40", "STEPS = 60")
    second = run_protected(tmp_path / "second", replace(job, options=(FLAG,)), [Kill(45)], after=first)
    assert_continues(baseline, first, second)
