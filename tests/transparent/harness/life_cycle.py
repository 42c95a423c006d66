"""The tests of one training run that takes drills, kills, a resume in a new job and a migration."""

from __future__ import annotations

import copy
import dataclasses
from collections import Counter
from pathlib import Path

import pytest

from tests.transparent.harness.checks import assert_continues, recovery_faults
from tests.transparent.harness.commands import command
from tests.transparent.harness.drills import drill_results
from tests.transparent.harness.job import JobDescription
from tests.transparent.harness.outcome import Outcome
from tests.transparent.harness.plan import STEP, Stop
from tests.transparent.harness.runs import run_baseline, run_protected

# Leave about 20 steps for it. They pass slowly while the target starts and warms up.
MIGRATION = dataclasses.replace(command("migrate", "--rank", "1"), pace_s=2.0)


@dataclasses.dataclass(frozen=True)
class LifeCycleRuns:
    folder: Path
    baseline: Outcome
    first: Outcome
    resumed: Outcome


class LifeCycle:
    """The base of a test class.

    Attributes:
        plan: Has `Drills`, two kills after them, a `Stop` and then `MIGRATION`. A new job takes what follows the stop.
        calls_per_step: How often the script calls `optimizer.step()` in one step.
    """

    job: JobDescription
    plan: tuple
    calls_per_step = 1

    @classmethod
    def baseline_job(cls, folder):
        return cls.job

    @pytest.fixture(scope="class")
    @classmethod
    def runs(cls, tmp_path_factory):
        folder = tmp_path_factory.mktemp(cls.__name__)
        baseline = run_baseline(folder / "baseline", cls.baseline_job(folder))
        job = dataclasses.replace(cls.job, checkpoints=folder / "checkpoints")
        plan = copy.deepcopy(cls.plan)  # `Drills` has state, and several classes may inherit one plan
        after_stop = plan.index(cls.stop()) + 1
        first = run_protected(folder / "first", job, plan[:after_stop])
        assert not first.pending, first.describe()
        resumed = run_protected(folder / "resumed", job, plan[after_stop:], after=first)
        assert not resumed.pending, resumed.describe()
        return LifeCycleRuns(folder=folder, baseline=baseline, first=first, resumed=resumed)

    @classmethod
    def stop(cls):
        return next(entry for entry in cls.plan if isinstance(entry, Stop))

    def test_drills_pass(self, runs):
        results = {note["result"] for note in drill_results(runs.first.run_dir)}
        assert results == {"passed"}, runs.first.describe()

    def test_kills_lose_no_step(self, runs):
        for run in (runs.first, runs.resumed):
            assert list(recovery_faults(run)) == [], run.describe()

    def test_recoveries_after_the_drills_are_labelled_bit_exact(self, runs):
        labels = [incident["bit_exact"] for incident in runs.first.incidents]
        verified = labels[runs.first.incidents_before_drills :]
        assert len(verified) >= 2 and all(verified), runs.first.describe()

    def test_new_job_resumes_from_the_checkpoint(self, runs):
        stop = self.stop()
        # After a signal, the job finishes its step before it saves.
        earliest_step = stop.step if stop.saved else stop.step + 1
        assert runs.resumed.announcements[0].step >= earliest_step, runs.resumed.describe()

    def test_migration_repeats_no_step(self, runs):
        [migration] = [incident for incident in runs.resumed.incidents if incident["cause"] == "migration"]
        assert (migration["resolution"], migration["steps_recomputed"]) == ("moved", 0)
        # A replacement repeats the step of a kill.
        near_kills = {sent.step + offset for sent in runs.resumed.kills for offset in (-1, 0, 1)}
        steps = [seen for seen in runs.resumed.announcements if seen.place == STEP]
        calls = Counter((seen.rank, seen.step) for seen in steps if seen.step not in near_kills)
        assert max(calls.values()) == self.calls_per_step

    def test_weights_and_files_equal_those_of_torchrun(self, runs):
        assert_continues(runs.baseline, runs.first, runs.resumed, calls_per_step=self.calls_per_step)
