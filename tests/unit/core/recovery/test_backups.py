"""A backup outage is logged once and shown in the status while it lasts."""

from __future__ import annotations

from keepstep.core.events import BackupMissed, BackupRegained
from tests.unit.core.harness import training


def test_backup_outage_and_its_end_are_logged_once() -> None:
    job = training()
    job.tell(BackupMissed(worker=1, reason="node-b did not answer in 0.2 s"))
    job.tell(BackupMissed(worker=2, reason="node-b did not answer in 0.2 s"))
    job.tell(BackupMissed(worker=1, reason="again"))
    assert job.said().count("has no backup") == 1 and "rank 1" in job.said()
    assert job.machine.snapshot()["unkept_ranks"] == [1, 2]
    job.tell(BackupRegained(worker=1))
    assert "backed up again" not in job.said()
    job.tell(BackupRegained(worker=2))
    assert job.said().count("backed up again") == 1
    assert job.machine.snapshot()["unkept_ranks"] == []


def test_backup_events_of_non_members_are_ignored() -> None:
    job = training()
    job.tell(BackupMissed(worker=3, reason="x"))
    job.tell(BackupMissed(worker=99, reason="x"))
    job.tell(BackupRegained(worker=3))
    assert "the per-rank state of" not in job.said() and job.machine.snapshot()["unkept_ranks"] == []
