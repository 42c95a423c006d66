"""`JobMachine`: how a job ends, and with which exit code."""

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
    PersistResumed,
    ScriptEnded,
    ScriptFailed,
    StopRequested,
    UsageRejected,
    WorkerFinished,
)
from tests.unit.core.harness import of, report_failure, started, training


def test_the_job_ends_with_zero_when_all_have_finished() -> None:
    job = training()
    for worker in (0, 1, 2):
        job.send(WorkerFinished(worker=worker, step=10))
    assert of(Release, job.past) == [Release(workers=(3,))]
    for worker in (3, 0, 1):
        job.die(worker, status=0)
    assert of(EndJob, job.past) == []
    assert of(EndJob, job.die(2, status=0))[0].exit_code == 0


def test_failure_report_after_the_final_barrier_releases_the_worker() -> None:
    job = training()
    job.send(WorkerFinished(worker=0, step=10))
    assert of(Release, report_failure(job, 1)) == [Release(workers=(1,))]
    job.advance_time(1)
    assert job.generation.number == 0


def test_script_exception_ends_the_job_with_the_workers_code() -> None:
    job = training()
    job.send(ScriptFailed(worker=1, summary="ValueError: no", traceback="Traceback: ..."))
    assert "ValueError: no\nTraceback" in job.log_text()
    report_failure(job, 0)
    [end] = of(EndJob, job.die(1, status=3))
    assert end.exit_code == 3 and job.generation.number == 0


def test_script_failure_reports_its_step_and_the_published_step() -> None:
    job = training(published=5)
    job.send(ScriptFailed(worker=1, summary="ValueError: no", traceback="...", step=9, published=8))
    assert job.machine.state.progress.published == 8
    [end] = of(EndJob, job.die(1, status=1))
    assert "at step 9: ValueError: no" in end.reason


def test_hardware_exception_is_treated_as_a_death() -> None:
    job = training()
    killed = job.send(ScriptFailed(worker=1, summary="CUDA error", traceback="...", hardware=True))
    assert [k.worker for k in of(KillWorker, killed)] == [1]
    job.advance_time(0.02)
    assert job.generation.ranks == (0, 3, 2)


CUDA_ERROR = "RuntimeError: CUDA error: launch failure\nFor debugging consider CUDA_LAUNCH_BLOCKING=1"


@pytest.mark.parametrize("workers", [(1,), (0, 1, 2)], ids=["replaced", "rolled back"])
def test_log_names_each_hardware_error_once_in_one_line(workers) -> None:
    job = training()
    for worker in workers:
        job.send(ScriptFailed(worker=worker, summary=CUDA_ERROR, traceback=CUDA_ERROR, hardware=True))
    job.advance_time(0.02)
    log = job.log_text()
    assert "takes over" in log or "restarting all ranks" in log
    assert log.count("launch failure") == len(workers) and "For debugging" not in log
    assert job.machine.state.incident.evidence[str(workers[0])] == {"traceback": CUDA_ERROR.splitlines()}


@pytest.mark.parametrize(
    ("summary", "ending"),
    [(CUDA_ERROR, "launch failure"), ("ImportError: \nneeds x\nFor debugging", "ImportError: needs x")],
)
def test_only_the_traceback_has_the_whole_text_of_a_script_error(summary, ending) -> None:
    job = training()
    job.send(ScriptFailed(worker=1, summary=summary, traceback=summary))
    [end] = of(EndJob, job.die(1, status=1))
    assert end.reason.endswith(ending) and job.log_text().count("For debugging") == 1


def test_warm_up_failure_never_ends_the_job() -> None:
    job = training()
    job.send(ScriptFailed(worker=3, summary="ValueError: no", traceback="..."))
    job.send(UsageRejected(worker=3, message="refused"))
    job.die(3, status=1)
    assert of(EndJob, job.advance_time(1)) == [] and job.generation.number == 0


def test_usage_error_ends_the_job_with_code_two() -> None:
    job = started()
    [end] = of(EndJob, job.send(UsageRejected(worker=1, message="optimizer is not protected")))
    assert (end.exit_code, end.reason) == (2, "optimizer is not protected")


def test_early_exit_of_one_rank_ends_the_job_when_others_continue() -> None:
    job = training()
    job.die(1, status=0)
    assert of(EndJob, job.advance_time(10)) == []
    report_failure(job, 0)
    [end] = of(EndJob, job.advance_time(1))
    assert end.exit_code == 1 and "rank 1: worker 1 exited early with status 0" in end.reason


def test_break_on_all_ranks_is_no_cause_for_a_warning() -> None:
    job = training()
    for worker in (0, 1, 2):
        job.send(ScriptEnded(worker=worker, step=6, published=5))
        job.die(worker, status=0)
    [end] = of(EndJob, job.past)
    assert end.exit_code == 0 and "early" not in job.log_text()


def test_announced_exit_ends_the_job_with_its_code_even_if_slow() -> None:
    job = training()
    report_failure(job, 0)
    job.send(ScriptEnded(worker=1, step=6, published=6))
    report_failure(job, 2)
    assert of(EndJob, job.advance_time(3)) == [] and job.generation.number == 0
    [end] = of(EndJob, job.die(1, status=17))
    assert end.exit_code == 17
    assert end.reason == "the script exited with code 17 in rank 1: worker 1 at step 6"
    assert job.persisted("incident") == []


def test_exit_in_setup_keeps_its_code_and_status_zero_is_a_usage_error() -> None:
    for status, code in ((17, 17), (0, 2)):
        job = started()
        job.send(ScriptEnded(worker=1, refusal="there is no loop"))
        report_failure(job, 0)
        job.advance_time(3)
        [end] = of(EndJob, job.die(1, status=status))
        assert end.exit_code == code and ("no loop" in end.reason) is (code == 2)


def test_job_waits_for_exiting_ranks_until_one_continues() -> None:
    for continues in (False, True):
        job = training()
        for worker in (0, 1, 2):
            job.send(ScriptEnded(worker=worker))
        assert of(EndJob, job.die(1, status=17)) == []
        assert of(EndJob, job.die(0, status=18)) == []
        [end] = of(EndJob, report_failure(job, 2) if continues else job.die(2, status=0))
        assert end.exit_code == 17


def test_unannounced_exit_with_an_error_code_is_a_death() -> None:
    job = training()
    job.die(1, status=17)
    job.advance_time(0.02)
    assert job.generation.ranks == (0, 3, 2)


def test_signal_during_an_announced_exit_is_a_death() -> None:
    job = training()
    job.send(ScriptEnded(worker=1))
    job.die(1, status=-9)
    job.advance_time(0.02)
    assert job.generation.ranks == (0, 3, 2)


def test_job_succeeds_if_all_ranks_exit_with_zero() -> None:
    job = training(spares=0)
    for worker in (0, 1, 2):
        job.die(worker, status=0)
    assert of(EndJob, job.past)[0].exit_code == 0


@pytest.mark.parametrize(("signal", "code"), [("SIGINT", 130), ("SIGTERM", 143)])
def test_stop_terminates_all_workers_gracefully(signal: str, code: int) -> None:
    job = training()
    kills = of(KillWorker, job.send(StopRequested(signal=signal)))
    assert len(kills) == 4 and all(kill.grace_s > 0 for kill in kills)
    for worker in range(4):
        job.die(worker, status=-15)
    assert of(EndJob, job.past)[0].exit_code == code
    assert job.persisted("end")[0]["signal"] == signal


def test_a_stopping_job_releases_the_survivors_once_without_aborting_their_groups() -> None:
    job = training()
    job.send(StopRequested(signal="SIGTERM"))
    assert not of(Release, job.die(3)), "no rank waits for a spare"
    assert of(Release, job.die(1, status=0)) == [Release(workers=(0, 2), abort=False)]
    assert not of(Release, job.die(2, status=0))


def test_hard_stop_skips_the_grace_period() -> None:
    job = training()
    job.send(StopRequested(signal="SIGINT"))
    kills = of(KillWorker, job.send(StopRequested(signal="SIGINT", hard=True)))
    assert len(kills) == 4 and all(kill.grace_s == 0 for kill in kills)


def test_launcher_usage_error_ends_the_job_with_its_message() -> None:
    job = started()
    job.send(StopRequested(refusal="the port is in use", hard=True))
    job.send(AgentLost(node="here", reason="it never listened"))
    [end] = of(EndJob, job.past)
    assert (end.exit_code, end.reason) == (2, "the port is in use")


def test_stop_times_out_if_workers_do_not_exit() -> None:
    job = training()
    job.send(StopRequested(signal="SIGTERM"))
    assert of(EndJob, job.advance_time(60))[0].exit_code == 143


def test_events_after_the_end_are_ignored() -> None:
    job = started()
    job.send(UsageRejected(worker=1, message="no"))
    assert job.die(0) == [] and job.machine.next_deadline_s(job.now_s) is None


def test_ledger_write_failure_is_logged_once_and_training_continues() -> None:
    job = training()
    for _ in range(3):
        job.send(PersistFailed(reason="no space left"))
    assert job.log_text().count("cannot write the ledger") == 1
    job.die(1)
    job.advance_time(0.02)
    assert job.generation.number == 1


@pytest.mark.parametrize("missing", [0, 2])
def test_writable_ledger_counts_as_lost_only_if_entries_are_missing(missing: int) -> None:
    job = training()
    job.send(PersistFailed(reason="no space left"))
    job.send(PersistResumed(missing=missing))
    assert job.machine.snapshot()["ledger_lost"] == bool(missing)


def test_rank_stuck_in_the_final_barrier_is_released() -> None:
    job = training()
    job.send(WorkerFinished(worker=0, step=10))
    assert of(Release, job.advance_time(2)) == [Release(workers=(1, 2))]
