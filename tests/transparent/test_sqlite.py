"""A row is written to SQLite once, although a replacement runs its statement again."""

from __future__ import annotations

from tests.transparent.harness import CATCH_UP, JobDescription, Kill, check
from tests.transparent.harness.drills import Drills


def test_each_step_has_one_row(tmp_path):
    plan = [Drills(), Kill(at="committed", ranks=(0,)), Kill(24, at="committed"), Kill(at=CATCH_UP)]
    outcome = check(tmp_path, JobDescription("sqlite_rows.py", ignored=["runs.db*"]), plan)
    assert "protection off" not in outcome.console
    assert "SQLite" not in outcome.console
