"""The job's exit code when a rank dies after the last step, possibly with post-training work undone."""

from __future__ import annotations

import signal

import pytest

from keepstep.core.actions import EndJob, Persist
from keepstep.core.events import AgentJoined, WorkerExited, WorkerFinished
from keepstep.core.job.machine import JobMachine
from tests.unit.core.harness import Job, of, training

KILLED = -signal.SIGKILL


def finish(job: Job, worker: int, generation: int = 0, status: int = 0) -> None:
    job.send(WorkerFinished(worker=worker, step=10, generation=generation))
    job.die(worker, status=status)


def end_of(job: Job) -> EndJob:
    if not (ends := of(EndJob, job.past)):
        job.advance_time(60)
        ends = of(EndJob, job.past)
    (end,) = ends
    return end


@pytest.mark.parametrize(
    ("rank", "phase", "code", "message"),
    [
        (
            0,
            "GATE",
            137,
            "rank 0 (worker 0) was killed by SIGKILL in the final commit barrier: its code after the "
            "training loop",
        ),
        (
            1,
            "GATE",
            0,
            "rank 1 (worker 1) was killed by SIGKILL in the final commit barrier: its code after the "
            "training loop",
        ),
        (0, "DONE", 137, "rank 0 (worker 0) was killed by SIGKILL in the code after the training loop"),
        (1, "DONE", 137, "rank 1 (worker 1) was killed by SIGKILL in the code after the training loop"),
        (0, "", 137, "rank 0 (worker 0) was killed by SIGKILL after its last step"),
    ],
)
@pytest.mark.parametrize("first", [True, False], ids=["first", "last"])
def test_exit_code_when_a_rank_dies_after_the_last_step(
    rank: int, phase: str, code: int, message: str, first: bool
) -> None:
    """If it dies before the others finish, it opens an incident that cannot be recovered."""
    job = training()
    others = [worker for worker in range(3) if worker != rank]
    if first:
        job.send(WorkerExited(worker=rank, status=KILLED, step=10, phase=phase))
        job.advance_time(1)
    for worker in others:
        finish(job, worker)
    for worker in {*job.generation.ranks} - {*others, rank}:
        job.die(worker, status=0)  # the replacement, released
    if not first:
        job.send(WorkerExited(worker=rank, status=KILLED, step=10, phase=phase))
    end = end_of(job)
    assert end.exit_code == code, end.reason
    if code:
        assert end.reason.startswith("training is complete, all 10 steps are committed on every rank, but ")
        assert message in end.reason and end.reason.endswith(
            "(pass that work to run.finish(), so that a replacement can redo it)"
        )
    else:
        assert end.reason == "all ranks have finished"
        assert message in job.log_text() and "so the job has not failed" in job.log_text()
    assert [body["resolution"] for body in job.persisted("incident_closed")] == ["after_training"] * first


def test_job_succeeds_if_the_replacement_passes_the_final_barrier() -> None:
    """Its `Resumed` may arrive after another worker's `WorkerFinished`."""
    job = training()
    job.send(WorkerExited(worker=0, status=KILLED, step=10, phase="GATE"))
    job.advance_time(1)
    assert job.generation.ranks == (3, 1, 2)
    for worker in (1, 2, 3):
        finish(job, worker, generation=1)
    assert end_of(job).exit_code == 0


def test_first_failing_exit_status_after_the_loop_is_the_exit_code() -> None:
    job = training()
    finish(job, 0)
    finish(job, 1, status=-signal.SIGSEGV)
    finish(job, 2, status=3)
    end = end_of(job)
    assert end.exit_code == 139
    assert "rank 1 (worker 1) was killed by SIGSEGV after its training loop ended; rank 2" in end.reason
    assert "run.finish" not in end.reason, "it would not have helped"


def test_restarted_controller_remembers_a_death_after_the_last_step() -> None:
    job = training()
    job.send(WorkerExited(worker=0, status=KILLED, step=10, phase="DONE"))
    finish(job, 1)
    again = Job(JobMachine.resume(job.machine.config, [a for a in job.past if isinstance(a, Persist)]))
    again.send(AgentJoined(node="here", slots=4, exited={0: KILLED, 1: 0, 2: 0, 3: 0}, finished=(1, 2)))
    end = end_of(again)
    assert end.exit_code == 137 and "rank 0 (worker 0) was killed by SIGKILL" in end.reason
