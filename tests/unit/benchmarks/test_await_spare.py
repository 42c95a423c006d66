"""A benchmark that waits for a spare lets a migration end first."""

from benchmarks.support import recovery_points


class MigratingJob:
    """A paused job whose only spare is the target of a migration, which ends after two steps."""

    step = 0

    def advance(self):
        self.step += 1

    def is_quiet(self):
        return True

    def status(self):
        if self.step < 2:
            return {"moves": [{"rank": 1}], "workers": [{"state": "training"}]}
        return {"moves": [], "workers": [{"state": "training"}, {"state": "warm"}]}


def test_job_trains_only_until_its_migration_has_ended(monkeypatch):
    monkeypatch.setattr(recovery_points, "SETTLE_TIMEOUT_S", 5)
    job = MigratingJob()
    recovery_points.await_spare(job)
    assert job.step == 2
