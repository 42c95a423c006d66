"""The collectives and file writes of thread pool tasks belong to the step segment that submits them."""

from __future__ import annotations

from tests.transparent.harness import JobDescription, Kill, check, random_kills
from tests.transparent.harness.drills import Drills


def test_kills_inside_tasks_are_recovered(tmp_path):
    plan = [
        Drills(),
        Kill(at="task"),
        Kill(20, at="reduced", ranks=(0,)),
        Kill(26, at="logged", ranks=(0,)),
    ]
    outcome = check(tmp_path, JobDescription("pool_tasks.py", ["--first-mark=15"]), plan)
    assert "protection off" not in outcome.console


def test_random_kills_are_recovered(tmp_path):
    check(tmp_path, JobDescription("pool_tasks.py"), random_kills(5, steps=36, ranks=2))


def test_tasks_that_wait_for_a_later_step_only_interrupt_protection(tmp_path):
    outcome = check(tmp_path, JobDescription("pool_tasks.py", ["--late"]), [Kill(30, at="reduced")])
    assert "protection off" in outcome.console
    assert "different numbers of times" not in outcome.console
