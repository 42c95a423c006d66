"""How the changes that ranks find in a resume are reported."""

from dataclasses import replace

from keepstep.client.views.status import checkpoint_lines
from keepstep.core.actions import Persist
from keepstep.core.checkpoints.types import MAX_CHANGES
from keepstep.core.events import CheckpointRestored
from keepstep.core.job.machine import JobMachine
from tests.unit.core.checkpointing_job import SPEC, CheckpointingJob, stored
from tests.unit.core.harness import of
from tests.unit.core.job.test_resuming import lose_all_ranks

WITH_FLAG = replace(SPEC, apply_changes=True)
RATE = "lr was 0.1 and is 0.01"


def load(job, *reports):
    job.find(stored(100)).start_ranks(load=False)
    for worker, report in zip(job.generation.ranks, reports, strict=False):
        job.send(CheckpointRestored(worker=worker, step=100, **report))
    return job


def test_ignored_changes_are_named_once_with_the_flag():
    job = load(CheckpointingJob(), {"ignored": (RATE,)}, {"ignored": (RATE, "other")})
    assert job.log_text().count(RATE) == job.log_text().count("--resume-with-changes") == 1
    assert job.notes("ignored")[0]["changes"] == [RATE, "other"] and not job.notes("changed")


def test_applied_changes_are_recorded_once_despite_a_rollback():
    reports = [{"applied": (RATE,)}] * 2
    job = load(CheckpointingJob(WITH_FLAG), *reports).train(130)
    lose_all_ranks(job, 131)
    load(job, *reports)
    assert len(job.notes("changed")) == len(job.notes("rolled_back")) == job.log_text().count(RATE) == 1
    successor = JobMachine.resume(job.machine.config, of(Persist, job.past))
    assert f"no longer the same run since step 100: {RATE}" in checkpoint_lines(successor.snapshot())


def test_nothing_is_recorded_without_a_change_or_before_all_ranks_have_loaded():
    assert not load(CheckpointingJob(WITH_FLAG), {}, {}).notes("changed")
    assert not load(CheckpointingJob(WITH_FLAG), {"applied": (RATE,)}).notes("changed")


def test_long_list_says_that_it_is_incomplete():
    many = tuple(map(str, range(MAX_CHANGES)))
    job = load(CheckpointingJob(WITH_FLAG), {"applied": many}, {"applied": (RATE,)})
    assert job.notes("changed")[0]["truncated"] and "`keepstep logs` shows all" in job.log_text()


def test_flag_does_not_apply_to_the_checkpoints_of_its_own_launch():
    earlier = replace(SPEC, run="def").name(5, 1)
    assert WITH_FLAG.applies_changes_to(earlier) and not SPEC.applies_changes_to(earlier)
    assert not WITH_FLAG.applies_changes_to(WITH_FLAG.name(5, 1, emergency_save=True))
