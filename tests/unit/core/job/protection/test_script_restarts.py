"""When an unprotected script restarts from its own checkpoint without --max-restarts."""

import pytest

from keepstep.client.views.status import protection_line
from keepstep.core.actions import EndJob, FindPreemptible, Persist, StartWorker
from keepstep.core.events import (
    AgentJoined,
    AgentLost,
    FailureReported,
    ModeChosen,
    Progressed,
    RestartChecked,
    ScriptEnded,
    ScriptFailed,
    ScriptSaveFound,
    SelfCheckFailed,
    WorkerIdle,
)
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.core.types import ScriptSaves
from keepstep.exit_codes import EXIT_CHECK_FAILED
from tests.unit.core.harness import Job, of
from tests.unit.core.transparent_job import (
    after_controller_restart,
    kill_rank,
    launched,
    training,
    wait_for_ranks,
)

SAVES = ScriptSaves(folder="/out", since_ns=1)
PEER_ERROR = "RuntimeError: Connection closed by peer"


def unprotect(job, *, saves=True, check="script"):
    first = job.generation.ranks[0]
    job.send(Progressed(worker=first, generation=job.generation.number, step=5, published=5))
    job.send(SelfCheckFailed(worker=job.generation.ranks[1], check=check, reason="a graph"))
    if saves:
        job.send(ScriptSaveFound(worker=first, saves=SAVES))
    return job


def restarted(job):
    """Let the killed workers exit, and return the starts that must load a checkpoint."""
    before = len(job.past)
    for worker in job.machine.state.members.alive():
        if not worker.active:
            job.die(worker.number)
    wait_for_ranks(job)
    return [start for start in of(StartWorker, job.past[before:]) if start.must_load == SAVES]


def load(job, *updates, **fields):
    for worker, count in zip(job.generation.ranks, updates, strict=True):
        job.send(RestartChecked(worker=worker, updates=count, **fields))


def end_reason(job):
    return next((end.reason for end in of(EndJob, job.past)), None)


def raise_in(job, worker, summary, **fields):
    job.send(ScriptFailed(worker=worker, summary=summary, traceback="", exits=True, **fields))


def on_nodes(names, **config):
    options = {"expects_init": False, "transparent": True, "default_restart_budget": True, **config}
    job = Job(JobMachine(JobConfig(world_size=4, ranks_per_node=2, nodes=2, spares=0, **options)))
    for name in names:
        job.send(AgentJoined(node=name, slots=2))
    for worker in range(4):
        job.send(ModeChosen(worker=worker, mode="transparent"))
        job.send(WorkerIdle(worker=worker, readiness="warm"))
    return unprotect(job)


@pytest.mark.parametrize("check", ["script", "record", "replica"])
def test_killed_rank_restarts_a_script_that_saves_where_it_looks(check):
    job = unprotect(training(), check=check)
    kill_rank(job, 1)
    assert len(restarted(job)) == 2
    load(job, 4, 4)
    job.resume_all(1)
    assert "committed steps lost at most 5" in job.log_text()


def test_warning_names_the_flag_without_evidence():
    job = unprotect(training(), saves=False)
    assert "If it does, pass --max-restarts" in job.log_text()
    kill_rank(job, 1)
    assert end_reason(job)


@pytest.mark.parametrize(
    "config", [{"max_restarts": 0}, {"launcher_forbids_restarts": True}, {"observe": True}]
)
def test_nothing_is_watched_or_restarted_against_the_users_choice(config):
    job = unprotect(training(**config))
    kill_rank(job, 1)
    job.advance_time(60)
    assert end_reason(job) and not any(start.finds_saves for start in of(StartWorker, job.past))


def test_status_says_what_a_failure_would_do():
    job = unprotect(training(), saves=False)
    assert "A failure would end the job" in protection_line(job.machine.snapshot())
    job.send(ScriptSaveFound(worker=0, saves=SAVES))
    assert "must then load its newest checkpoint in /out" in protection_line(job.machine.snapshot())


def test_explicit_limit_restarts_without_the_check():
    job = unprotect(training(max_restarts=1))
    kill_rank(job, 1)
    assert not restarted(job) and job.generation.number == 1


FAILURES = {
    "exception": (lambda job: (raise_in(job, 1, "ValueError"), job.die(1, status=1)), False),
    "exit": (lambda job: (job.send(ScriptEnded(worker=1, step=5, published=5)), job.die(1, status=1)), False),
    "crash": (lambda job: job.die(1, status=-11), False),
    "peer error, exception": (lambda job: (raise_in(job, 0, PEER_ERROR), job.die(1, status=1)), False),
    "peer error, kill": (lambda job: (raise_in(job, 0, PEER_ERROR), job.die(1)), True),
    "kill, any error": (lambda job: (job.die(1), raise_in(job, 0, "aborted")), True),
    "GPU error": (lambda job: raise_in(job, 1, "CUDA error: uncorrectable ECC", hardware=True), True),
    "network": (lambda job: job.send(FailureReported(worker=0, generation=0, reason="reset")), True),
}


@pytest.mark.parametrize("name", FAILURES)
def test_only_a_failure_that_is_not_the_scripts_restarts_it(name):
    fail, restarts = FAILURES[name]
    job = unprotect(training())
    fail(job)
    job.advance_time(60)
    assert (bool(restarted(job)), end_reason(job) is None) == (restarts, restarts)


def test_rejection_ends_the_job_with_the_failures_exit_code():
    job = unprotect(training())
    kill_rank(job, 1)
    restarted(job)
    (end,) = of(EndJob, job.send(RestartChecked(worker=job.generation.ranks[0], rejection="nothing loaded")))
    (closed,) = (entry.body for entry in of(Persist, job.past) if entry.kind == "incident_closed")
    assert (end.exit_code, closed["resolution"], closed["steps_lost"]) == (137, "unresolved", 5)


@pytest.mark.parametrize("other", [4, None])
def test_ranks_that_load_different_steps_end_the_job(other):
    job = unprotect(training())
    kill_rank(job, 1)
    restarted(job)
    load(job, 8, other)
    assert "different steps" in end_reason(job)


def test_incident_closes_without_a_commit_point():
    job = unprotect(training())
    kill_rank(job, 1)
    restarted(job)
    load(job, None, None, is_commit_point=False)
    assert job.machine.state.incident is None


@pytest.mark.parametrize(
    ("healthy_s", "saves", "gain", "expected"),
    [
        (700, False, 1, "restarted 3 times"),
        (5, True, 1, "restarted 3 times"),
        (700, True, 0, "in a row"),
        (700, True, 1, None),
    ],
)
def test_only_progress_allows_a_fourth_restart(healthy_s, saves, gain, expected):
    job = unprotect(training())
    for attempt in range(4):
        assert end_reason(job) is None
        kill_rank(job, 1)
        restarted(job)
        load(job, 4 + attempt * gain, 4 + attempt * gain)
        job.resume_all(1)
        unprotect(job, saves=saves)
        job.advance_time(healthy_s)
    assert end_reason(job) is None if expected is None else expected in end_reason(job)


def test_new_controller_keeps_the_evidence_and_the_check():
    job = after_controller_restart(old := unprotect(training()))
    job.past[:0] = old.past
    kill_rank(job, 1)
    job = after_controller_restart(job)
    for worker in job.machine.state.members.alive():
        job.die(worker.number)
    starts = of(StartWorker, job.past)
    assert starts and all(start.must_load == SAVES for start in starts)


def test_restart_leaves_the_node_of_a_failed_gpu():
    job = on_nodes("abc")
    raise_in(job, 1, "CUDA error: uncorrectable ECC", hardware=True)
    job.advance_time(1)
    assert [start.node for start in restarted(job)] == list("bbcc")


def test_gpu_that_fails_its_check_after_the_restart_is_left_too():
    job = on_nodes("abc")
    kill_rank(job, 1)
    assert [start.node for start in restarted(job)] == list("aabb")
    job.die(job.generation.ranks[1], status=EXIT_CHECK_FAILED)
    job.advance_time(1)
    assert [start.node for start in restarted(job)] == list("bbcc")


def test_restart_asks_the_scheduler_for_a_missing_node():
    job = on_nodes("ab", can_preempt=True)
    job.send(AgentLost(node="a", reason="gone"))
    job.advance_time(1)
    restarted(job)
    assert of(FindPreemptible, job.past)
    job.send(AgentJoined(node="c", slots=2))
    wait_for_ranks(job)
    assert job.generation.number == 1


def without_transparent_mode():
    job = launched()
    job.send(SelfCheckFailed(worker=0, check="start-up", reason="unknown PyTorch"))
    job.send(ScriptSaveFound(worker=0, saves=SAVES))
    return job


@pytest.mark.parametrize(("statuses", "starts"), [((-9,), 2), ((1, -9), 2), ((1,), 0), ((1, 1), 0)])
def test_exit_statuses_decide_if_transparent_mode_is_unavailable(statuses, starts):
    job = without_transparent_mode()
    for worker, status in enumerate(statuses):
        job.die(worker, status=status)
    job.advance_time(60)
    restarted(job)
    assert sum(start.must_load == SAVES for start in of(StartWorker, job.past)) == starts
    assert (end_reason(job) is None) == bool(starts)


def test_restart_never_continues_in_ranks_that_cannot_check_it():
    job = without_transparent_mode()
    job.die(1)
    job.advance_time(5)
    job.send(ModeChosen(worker=restarted(job)[0].worker, mode="transparent"))
    assert "without Keepstep's code" in end_reason(job)


@pytest.mark.parametrize("finished", [0, 1])
def test_script_that_a_rank_has_finished_is_not_restarted(finished):
    job = without_transparent_mode()
    job.die(finished, status=0)
    job.die(1 - finished)
    job.advance_time(60)
    assert "a rank has finished the script" in str(end_reason(job))
