"""A backup outage is logged once and shown in the status while it lasts."""

from __future__ import annotations

from keepstep.core.events import BackupMissed, BackupRegained
from tests.unit.core.harness import training


def test_backup_outage_and_its_end_are_logged_once() -> None:
    job = training()
    job.send(BackupMissed(worker=1, reason="node-b did not answer in 0.2 s"))
    job.send(BackupMissed(worker=2, reason="node-b did not answer in 0.2 s"))
    job.send(BackupMissed(worker=1, reason="again"))
    assert job.log_text().count("has no backup") == 1 and "rank 1" in job.log_text()
    assert job.machine.snapshot()["unkept_ranks"] == [1, 2]
    job.send(BackupRegained(worker=1))
    assert "backed up again" not in job.log_text()
    job.send(BackupRegained(worker=2))
    assert job.log_text().count("backed up again") == 1
    assert job.machine.snapshot()["unkept_ranks"] == []


def test_backup_events_of_non_members_are_ignored() -> None:
    job = training()
    job.send(BackupMissed(worker=3, reason="x"))
    job.send(BackupMissed(worker=99, reason="x"))
    job.send(BackupRegained(worker=3))
    assert "the per-rank state of" not in job.log_text() and job.machine.snapshot()["unkept_ranks"] == []
