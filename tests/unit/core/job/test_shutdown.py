"""Promises of the controller's machine: how a job ends, well or badly, and who is told."""

from __future__ import annotations

import pytest

from keepstep.core.actions import (
    EndJob,
    KillWorker,
    Release,
)
from keepstep.core.events import (
    AgentLost,
    PersistFailed,
    ScriptEnded,
    ScriptFailed,
    StopRequested,
    UsageRejected,
    WorkerFinished,
)
from tests.unit.core.harness import complain, of, started, training


def test_the_job_ends_with_zero_when_all_have_finished() -> None:
    job = training()
    for worker in (0, 1, 2):
        job.tell(WorkerFinished(worker=worker, step=10))
    assert of(Release, job.past) == [Release(workers=(3,))]
    for worker in (3, 0, 1):
        job.die(worker, status=0)
    assert of(EndJob, job.past) == []
    assert of(EndJob, job.die(2, status=0))[0].exit_code == 0


def test_a_complaint_after_the_last_gate_is_answered_by_release() -> None:
    job = training()
    job.tell(WorkerFinished(worker=0, step=10))
    assert of(Release, complain(job, 1)) == [Release(workers=(1,))]
    job.let_time_pass(1)
    assert job.generation.number == 0


def test_the_scripts_own_exception_ends_the_job_with_that_workers_code() -> None:
    job = training()
    job.tell(ScriptFailed(worker=1, summary="ValueError: no", traceback="Traceback: ..."))
    assert "ValueError: no\nTraceback" in job.said()
    complain(job, 0)
    [end] = of(EndJob, job.die(1, status=3))
    assert end.exit_code == 3 and job.generation.number == 0


def test_a_failed_script_tells_at_which_step_and_what_all_ranks_hold() -> None:
    job = training(published=5)
    job.tell(ScriptFailed(worker=1, summary="ValueError: no", traceback="...", step=9, published=8))
    assert job.machine.state.published == 8
    [end] = of(EndJob, job.die(1, status=1))
    assert "at step 9: ValueError: no" in end.reason


def test_a_machines_exception_is_like_a_death() -> None:
    job = training()
    killed = job.tell(ScriptFailed(worker=1, summary="CUDA error", traceback="...", hardware=True))
    assert [k.worker for k in of(KillWorker, killed)] == [1]
    job.let_time_pass(0.02)
    assert job.generation.ranks == (0, 3, 2)


def test_what_a_spare_rehearses_never_ends_the_job() -> None:
    job = training()
    job.tell(ScriptFailed(worker=3, summary="ValueError: no", traceback="..."))
    job.tell(UsageRejected(worker=3, message="refused"))
    job.die(3, status=1)
    assert of(EndJob, job.let_time_pass(1)) == [] and job.generation.number == 0


def test_refused_usage_ends_the_job_with_code_two() -> None:
    job = started()
    [end] = of(EndJob, job.tell(UsageRejected(worker=1, message="optimizer is not protected")))
    assert (end.exit_code, end.reason) == (2, "optimizer is not protected")


def test_a_rank_that_leaves_by_itself_while_others_go_on_ends_the_job_in_one_line() -> None:
    job = training()
    job.die(1, status=0)
    assert of(EndJob, job.let_time_pass(10)) == []
    complain(job, 0)
    [end] = of(EndJob, job.let_time_pass(1))
    assert end.exit_code == 1 and "rank 1: worker 1 ended by itself with status 0" in end.reason


def test_a_rank_that_ends_itself_with_a_code_ends_the_job_with_it_however_long_its_process_takes() -> None:
    job = training()
    complain(job, 0)
    job.tell(ScriptEnded(worker=1, step=6, published=6))
    complain(job, 2)
    assert of(EndJob, job.let_time_pass(3)) == [] and job.generation.number == 0
    [end] = of(EndJob, job.die(1, status=17))
    assert end.exit_code == 17
    assert end.reason == "the script ended itself in rank 1: worker 1 at step 6, with code 17"
    assert job.persisted("incident") == []


def test_a_code_in_setup_is_the_scripts_own_and_none_is_refused() -> None:
    for status, code in ((17, 17), (0, 2)):
        job = started()
        job.tell(ScriptEnded(worker=1, refusal="there is no loop"))
        complain(job, 0)
        job.let_time_pass(3)
        [end] = of(EndJob, job.die(1, status=status))
        assert end.exit_code == code and ("no loop" in end.reason) is (code == 2)


def test_ranks_that_end_themselves_have_time_to_until_one_goes_on() -> None:
    for goes_on in (False, True):
        job = training()
        for worker in (0, 1, 2):
            job.tell(ScriptEnded(worker=worker))
        assert of(EndJob, job.die(1, status=17)) == []
        assert of(EndJob, job.die(0, status=18)) == []
        [end] = of(EndJob, complain(job, 2) if goes_on else job.die(2, status=0))
        assert end.exit_code == 17


def test_a_process_that_a_library_ends_is_a_death_whatever_its_code() -> None:
    job = training()
    job.die(1, status=17)
    job.let_time_pass(0.02)
    assert job.generation.ranks == (0, 3, 2)


def test_a_signal_that_ends_a_process_on_its_way_out_is_a_death() -> None:
    job = training()
    job.tell(ScriptEnded(worker=1))
    job.die(1, status=-9)
    job.let_time_pass(0.02)
    assert job.generation.ranks == (0, 3, 2)


def test_all_ranks_that_leave_by_themselves_end_the_job_well() -> None:
    job = training(spares=0)
    for worker in (0, 1, 2):
        job.die(worker, status=0)
    assert of(EndJob, job.past)[0].exit_code == 0


@pytest.mark.parametrize(("signal", "code"), [("SIGINT", 130), ("SIGTERM", 143)])
def test_a_stop_asks_everybody_to_end_and_waits(signal: str, code: int) -> None:
    job = training()
    kills = of(KillWorker, job.tell(StopRequested(signal=signal)))
    assert len(kills) == 4 and all(kill.grace_s > 0 for kill in kills)
    for worker in range(4):
        job.die(worker, status=-15)
    assert of(EndJob, job.past)[0].exit_code == code


def test_a_stopping_job_releases_the_survivors_once_without_aborting_their_groups() -> None:
    job = training()
    job.tell(StopRequested(signal="SIGTERM"))
    assert not of(Release, job.die(3)), "no rank waits for a spare"
    assert of(Release, job.die(1, status=0)) == [Release(workers=(0, 2), abort=False)]
    assert not of(Release, job.die(2, status=0))


def test_a_second_stop_is_at_once() -> None:
    job = training()
    job.tell(StopRequested(signal="SIGINT"))
    kills = of(KillWorker, job.tell(StopRequested(signal="SIGINT", hard=True)))
    assert len(kills) == 4 and all(kill.grace_s == 0 for kill in kills)


def test_what_the_launcher_cannot_do_ends_the_job_as_wrong_usage_in_its_own_words() -> None:
    job = started()
    job.tell(StopRequested(refusal="the port is in use", hard=True))
    job.tell(AgentLost(node="here", reason="it never listened"))
    [end] = of(EndJob, job.past)
    assert (end.exit_code, end.reason) == (2, "the port is in use")


def test_a_stop_that_nobody_obeys_ends_anyway() -> None:
    job = training()
    job.tell(StopRequested(signal="SIGTERM"))
    assert of(EndJob, job.let_time_pass(60))[0].exit_code == 143


def test_nothing_is_answered_after_the_end() -> None:
    job = started()
    job.tell(UsageRejected(worker=1, message="no"))
    assert job.die(0) == [] and job.machine.next_deadline_s(job.now_s) is None


def test_a_full_disk_is_said_once_and_training_goes_on() -> None:
    job = training()
    for _ in range(3):
        job.tell(PersistFailed(reason="no space left"))
    assert job.said().count("the ledger cannot be written") == 1
    job.die(1)
    job.let_time_pass(0.02)
    assert job.generation.number == 1


def test_a_rank_that_hangs_in_the_last_gate_is_released_after_a_while() -> None:
    job = training()
    job.tell(WorkerFinished(worker=0, step=10))
    assert of(Release, job.let_time_pass(2)) == [Release(workers=(1, 2))]
