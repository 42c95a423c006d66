"""What `keepstep migrate` and `keepstep drain` print while they wait."""

import pytest

from keepstep.cli import progress
from keepstep.exit_codes import EXIT_TEMPFAIL


@pytest.mark.parametrize(
    ("stage", "waits", "expected"),
    [
        ("asked", "a spare", "waiting for a spare"),
        ("lending", "", "worker 3 is the target"),
        ("lending", "a snapshot of {x}", "worker 3 is the target; waiting for a snapshot of {x}"),
    ],
)
def test_progress_says_what_a_migration_waits_for(stage, waits, expected, monkeypatch, capsys):
    move = {"rank": 1, "target": 3, "stage": stage, "waits": waits}
    status = {"live": True, "state": "running", "moves": [move]}
    monkeypatch.setattr(progress, "status_of", lambda job: status)
    assert progress.follow_migrations(None, {1: 1}, limit_s=0.0) == EXIT_TEMPFAIL
    assert capsys.readouterr().out.endswith(f"rank 1: {expected}\n")
