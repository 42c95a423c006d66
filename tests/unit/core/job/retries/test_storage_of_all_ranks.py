"""The limits of resuming from a checkpoint when storage fails in the step of every rank."""

from keepstep.core.actions import EndJob, RefuseRetry
from keepstep.exit_codes import EXIT_TEMPFAIL
from tests.unit.core.checkpointing_job import stored
from tests.unit.core.harness import of
from tests.unit.core.job.checkpointing.test_giving_up import STEP, raise_in, serve_save, training
from tests.unit.core.transparent_job import with_shards

ERROR = "Stale file handle"


def test_job_ends_if_the_outage_outlasts_the_setup_timeout():
    job = training(max_restarts=0, setup_timeout_s=100.0)
    raise_in(job, 0, 1, storage_error=ERROR)
    serve_save(job)
    for _ in range(2):
        job.advance_time(61)
        assert not of(EndJob, job.past)
        job.find(stored(STEP, mode="transparent")).start_ranks()
        raise_in(job, 0, 1, storage_error=ERROR)
    job.advance_time(60)
    [end] = of(EndJob, job.past)
    assert end.exit_code == EXIT_TEMPFAIL
    assert "storage still fails after 100 s" in end.reason


def test_job_without_a_checkpoint_directory_does_not_wait_for_storage():
    job = with_shards("aa")
    raise_in(job, 0, 1, storage_error=ERROR)
    assert [action.worker for action in of(RefuseRetry, job.past)] == [0, 1]
    assert job.machine.state.outage is None
