"""`JobMachine`: starting a job and replacing dead workers."""

from __future__ import annotations

import json

import pytest

from keepstep.core.actions import (
    Announce,
    EndJob,
    KillWorker,
    Log,
    Persist,
    StandBy,
    StartWorker,
)
from keepstep.core.events import AgentJoined, AgentLost, Progressed, WorkerIdle
from keepstep.core.job.machine import JobConfig, JobMachine
from tests.unit.core.harness import Job, of, report_failure, started, training

# ---- startup -------------------------------------------------------------------------------------


def test_generation_zero_assigns_ranks_in_slot_order() -> None:
    job = Job(JobMachine(JobConfig(world_size=2, spares=1)))
    begun = job.send(AgentJoined(node="here", slots=4))
    assert [(s.worker, s.slot) for s in of(StartWorker, begun)] == [(0, 0), (1, 1), (2, 2)]
    job.send(WorkerIdle(worker=2, readiness="warm"))
    assert of(Announce, job.send(WorkerIdle(worker=1, readiness="warm"))) == []
    [announce] = of(Announce, job.send(WorkerIdle(worker=0, readiness="warm")))
    assert announce.generation.ranks == (0, 1) and announce.generation.fresh
    assert announce.generation.store == "here"


def test_slow_first_slot_delays_the_start_only_briefly() -> None:
    job = Job(JobMachine(JobConfig(world_size=2, spares=1)))
    job.send(AgentJoined(node="here", slots=3))
    for worker in (1, 2):
        job.send(WorkerIdle(worker=worker, readiness="warm"))
    [announce] = of(Announce, job.advance_time(11.0))
    assert announce.generation.ranks == (2, 1)


def test_spares_warm_up_as_a_nonzero_rank() -> None:
    job = started(world_size=2, spares=2)
    assert {s.worker: s.rehearse_rank for s in of(StandBy, job.past)} == {2: 1, 3: 1}


def test_a_script_that_dies_before_init_ends_the_job_with_its_code() -> None:
    job = Job(JobMachine(JobConfig(world_size=2)))
    job.send(AgentJoined(node="here", slots=2))
    [end] = of(EndJob, job.die(1, status=1))
    assert end.exit_code == 1 and "before it reached keepstep.init()" in end.reason


def test_a_rank_that_skips_init_while_others_call_it_is_an_error() -> None:
    job = Job(JobMachine(JobConfig(world_size=2)))
    job.send(AgentJoined(node="here", slots=2))
    job.die(0, status=0)
    [end] = of(EndJob, job.send(WorkerIdle(worker=1, readiness="warm")))
    assert end.exit_code == 2 and "without calling keepstep.init()" in end.reason


def test_waiting_for_slots_times_out() -> None:
    job = Job(JobMachine(JobConfig(world_size=3, spare_timeout_s=100)))
    job.send(AgentJoined(node="here", slots=2))
    actions = job.advance_time(101)
    assert [s for s in of(Log, actions) if "still waiting for 1 free slot" in s.text]
    assert of(EndJob, actions)[0].exit_code == 75


# ---- worker deaths -------------------------------------------------------------------------------


def test_spare_replaces_a_dead_rank_and_the_generation_is_persisted_first() -> None:
    job = training()
    job.die(1, step=7, published=6)
    actions = job.advance_time(0.02)
    kinds = [a.kind if isinstance(a, Persist) else type(a).__name__ for a in actions]
    assert kinds.index("generation") < kinds.index("Announce")
    assert job.generation.ranks == (0, 3, 2)
    [announce] = of(Announce, actions)
    assert (
        "rank 1: worker 1 was killed by SIGKILL at step 7 (generation 0); worker 3 takes over"
        in announce.reason
    )
    assert job.persisted("incident")[0]["rank"] == 1


def test_two_deaths_at_once_make_one_generation() -> None:
    job = training(spares=2)
    job.die(1), job.die(2)
    job.advance_time(0.02)
    assert (job.generation.number, job.generation.ranks) == (1, (0, 3, 4))


def test_a_hot_spare_is_preferred() -> None:
    job = training(spares=2)
    job.send(WorkerIdle(worker=4, readiness="hot"))
    job.die(0)
    job.advance_time(0.02)
    assert job.generation.ranks == (4, 1, 2)


def test_all_ranks_of_a_lost_node_are_replaced_in_one_generation() -> None:
    job = Job(JobMachine(JobConfig(world_size=3, spares=2)))
    job.send(AgentJoined(node="a", slots=2))
    job.send(AgentJoined(node="b", slots=3))
    for worker in range(5):
        job.send(WorkerIdle(worker=worker, readiness="warm"))
    job.send(Progressed(worker=0, generation=0, step=5, published=5))
    job.send(AgentLost(node="a", reason="no heartbeat"))
    job.advance_time(0.02)
    assert job.generation.ranks == (3, 4, 2) and job.generation.store == "b"


def test_a_second_failure_during_recovery_belongs_to_the_same_incident() -> None:
    job = training(spares=2)
    job.die(1)
    job.advance_time(0.02)
    job.die(3)
    job.advance_time(0.02)
    assert (job.generation.number, job.generation.ranks) == (2, (0, 4, 2))
    job.resume_all(step=6)
    [closed] = job.persisted("incident_closed")
    assert closed["generations"] == [1, 2] and len(closed["victims"]) == 2


def test_a_death_in_setup_restarts_every_rank_with_new_workers() -> None:
    job = started()
    job.die(1)
    killed = [k.worker for k in of(KillWorker, job.advance_time(0.02))]
    assert killed == [0, 2, 3]
    for worker in killed:
        job.die(worker)
    assert [s.worker for s in of(StartWorker, job.past)] == list(range(8))
    for worker in range(4, 8):
        job.send(WorkerIdle(worker=worker, readiness="warm"))
    assert job.generation.fresh and not set(job.generation.ranks) & {0, 1, 2, 3}
    job.resume_all(step=1)
    [closed] = job.persisted("incident_closed")
    assert closed["resolution"] == "restarted_in_setup"


def test_third_identical_failure_at_one_step_ends_the_job() -> None:
    job = training(spares=3)
    for worker in (1, 3, 4):
        job.die(worker, status=-11, step=7)
        job.advance_time(0.02)
    [end] = of(EndJob, job.past)
    assert end.exit_code == 139 and "occurred 3 times" in end.reason and "SIGSEGV" in end.reason


def test_replacements_dying_during_transfers_at_different_steps_do_not_end_the_job() -> None:
    """They have no step of their own yet, so each death is attributed to the published step."""
    job = training(spares=6)
    for published in (6, 9, 12):
        job.die(job.generation.ranks[1], step=published + 1, published=published)
        job.advance_time(0.02)
        job.die(job.generation.ranks[1], step=0)
        job.advance_time(0.02)
        job.resume_all(step=published + 2)
    assert not of(EndJob, job.past), job.log_text()
    victims = [victim for closed in job.persisted("incident_closed") for victim in closed["victims"]]
    assert [victim["step"] for victim in victims] == [7, 6, 10, 9, 13, 12]


def test_failures_at_different_steps_do_not_end_the_job() -> None:
    job = training(spares=3)
    for step, worker in enumerate((1, 3, 4), start=7):
        job.die(worker, step=step)
        job.advance_time(0.02)
    assert of(EndJob, job.past) == []


def test_a_death_without_any_spare_uses_the_freed_slot() -> None:
    job = training(spares=0)
    job.die(1)
    actions = job.advance_time(0.02)
    [start] = of(StartWorker, actions)
    assert (start.slot, start.worker) == (1, 3) and "restart 1 of 3" in start.reason
    assert job.machine.snapshot()["state"] == "waiting"
    job.send(WorkerIdle(worker=3, readiness="warm"))
    assert job.generation.ranks == (0, 3, 2)


def test_killed_rank_is_replaced_at_once_but_its_slot_is_reused_only_after_exit() -> None:
    job = training(world_size=2, spares=1, slots=3)
    job.die(1, gone=False)
    job.advance_time(0.1)
    assert job.generation.ranks == (0, 2)
    job.resume_all(6)
    assert not of(StartWorker, job.advance_time(10)), "its process may still hold a GPU"
    assert job.machine.state.incident is None
    job.die(1)
    [start] = of(StartWorker, job.advance_time(10))
    assert start.slot == 1
    assert len(job.persisted("incident")) == 1 and "was killed by SIGKILL" in job.log_text()


def test_job_waits_for_a_spare_and_times_out_after_max_restarts() -> None:
    job = training(spares=0, max_restarts=1, spare_timeout_s=100)
    job.die(1, step=3)
    job.advance_time(0.02)
    job.send(WorkerIdle(worker=3, readiness="warm"))
    job.die(3, step=4)
    actions = job.advance_time(99)
    lines = [s.text for s in of(Log, actions)]
    assert any("still waiting for a spare for rank 1" in text and "(timeout 100 s)" in text for text in lines)
    assert sum("still waiting" in text for text in lines) == 3
    assert of(EndJob, job.advance_time(2))[0].exit_code == 75


@pytest.mark.parametrize(
    ("healthy_s", "steps", "renewed"),
    [(3600, 100, True), (3500, 10_000, False), (1e6, 99, False)],
)
def test_restart_budget_is_renewed_after_an_hour_and_a_hundred_steps(
    healthy_s: float, steps: int, renewed: bool
) -> None:
    job = training(spares=0, max_restarts=1)

    def lose_rank_one() -> list[StartWorker]:
        job.die(job.generation.ranks[1])
        return of(StartWorker, job.advance_time(1))

    [start] = lose_rank_one()
    job.send(WorkerIdle(worker=start.worker, readiness="warm"))
    job.resume_all(step=6)
    job.now_s += healthy_s
    job.send(Progressed(worker=0, generation=1, step=5 + steps, published=5 + steps))
    assert len(lose_rank_one()) == renewed
    assert job.machine.snapshot()["restarts"] == 1 + renewed


def test_restarted_controller_restores_the_time_of_the_last_restart() -> None:
    job = started(max_restarts=1)
    job.die(1)
    job.advance_time(1)
    entries = [action for action in job.past if isinstance(action, Persist)]
    restarts = JobMachine.resume(job.machine.config, entries, clock_shift_s=5000.0).state.restarts
    restarts.forget(100, job.now_s + 5000.0)
    assert (restarts.total, restarts.counted) == (1, 1)
    restarts.forget(100, job.now_s + 5000.0 + 3600.0)
    assert (restarts.total, restarts.counted) == (1, 0)


def test_dead_spare_is_replaced_without_a_new_generation() -> None:
    job = training()
    job.die(3)
    assert of(StartWorker, job.advance_time(3))[0].slot == 3
    assert job.generation.number == 0 and job.persisted("incident") == []


def test_spares_are_replenished_after_training_resumes() -> None:
    job = training()
    job.die(1)
    job.advance_time(0.02)
    assert of(StartWorker, job.advance_time(60)) == []
    job.resume_all(step=6)
    assert of(StartWorker, job.advance_time(0.4)) == []
    assert [s.slot for s in of(StartWorker, job.advance_time(0.2))] == [1]


def after_three_start_failures():
    job = training()
    job.die(3)
    for worker in range(4, 7):
        job.advance_time(60)
        job.die(worker)
    return job


def test_spares_that_keep_dying_are_started_with_growing_pauses() -> None:
    job = after_three_start_failures()
    for pause_s in (15, 30, 60, 120, 240, 480, 600, 600):
        assert not of(StartWorker, job.advance_time(pause_s - 1))
        assert f"died while starting: trying again in {pause_s} s" in job.log_text()
        [start] = of(StartWorker, job.advance_time(5))
        job.die(start.worker)


def test_spare_that_starts_ends_the_pauses() -> None:
    job = after_three_start_failures()
    [start] = of(StartWorker, job.advance_time(20))
    job.send(WorkerIdle(worker=start.worker, readiness="warm"))
    job.die(start.worker)
    assert of(StartWorker, job.advance_time(5))


def test_recovery_starts_a_worker_although_spares_have_kept_dying() -> None:
    job = after_three_start_failures()
    job.advance_time(5)
    job.die(1)
    [start] = of(StartWorker, job.advance_time(1))
    assert "no spare for rank 1" in start.reason


def test_reports_from_a_fenced_worker_are_ignored() -> None:
    job = training()
    job.die(1)
    job.advance_time(0.02)
    before = job.generation
    report_failure(job, 1, generation=1)
    job.send(Progressed(worker=1, generation=1, step=99, published=99))
    job.advance_time(1)
    assert job.generation == before and job.machine.snapshot()["published"] == 5


# ---- configuration and snapshot ------------------------------------------------------------------


def test_invalid_config_names_the_field() -> None:
    with pytest.raises(ValueError, match="world_size must be at least 1"):
        JobConfig(world_size=0)
    with pytest.raises(ValueError, match="gather_s"):
        JobConfig(world_size=1, gather_s=-1)


def test_snapshot_is_json_with_ranks_spares_and_incident() -> None:
    job = training()
    job.die(1)
    snapshot = json.loads(json.dumps(job.machine.snapshot()))
    assert snapshot["state"] == "recovering" and snapshot["incident"]["rank"] == 1
    assert [rank["worker"] for rank in snapshot["ranks"]] == [0, 1, 2]
    assert snapshot["spares"][0]["worker"] == 3 and snapshot["free_slots"] == [{"node": "here", "slot": 1}]
