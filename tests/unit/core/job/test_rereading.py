"""What the job shows of a restore's rereading, and how its progress moves the deadlines."""

import pytest

from keepstep.client.views.status import risk_lines, summary_lines
from keepstep.core.actions import Log
from keepstep.core.events import (
    LeaveAnnounced,
    MigrationSourceReady,
    MigrationTargetReady,
    ModeChosen,
    RereadingEstimated,
    RereadingProgressed,
    WorkerSuspected,
)
from keepstep.core.job.status import snapshot
from keepstep.ledger.incidents import IncidentIndex
from keepstep.ledger.status import live_status
from tests.unit.core.cluster import cluster
from tests.unit.core.harness import of, report_plan
from tests.unit.core.job.scheduling.test_migration import prepare, transparent_job
from tests.unit.core.job.suspicions.test_timeouts import TIMEOUT_S, time_out
from tests.unit.core.transparent_job import in_setup, kill_rank, killed, replace_killed, with_shards

SOURCE = "the DataLoader of Corpus"
SETUP_S = 3600


def status(job):
    return live_status(snapshot(job.machine.state), IncidentIndex(), mode="protect", started_s=0.0)


def estimate(job, worker, seconds):
    event = RereadingEstimated(worker=worker, seconds=seconds, source=SOURCE, reason="it holds a socket.")
    return [log.text for log in of(Log, job.send(event))]


def progress(job, worker, done, seconds=0.0, total=100):
    event = RereadingProgressed(
        worker=worker, source=SOURCE, done=done, total=total, seconds=seconds, is_over=done == total
    )
    return [log.text for log in of(Log, job.send(event))]


def recovering(**config):
    """Return a job whose rank 1 has been replaced by worker 2, which has its state."""
    job = with_shards("aa", spares=2, **config)
    kill_rank(job, 1)
    replace_killed(job)
    return job


# ---- estimates ----


def test_status_shows_the_longest_rereading_of_any_rank():
    job = with_shards("aa")
    assert status(job)["rereading_needed"] is None
    assert not estimate(job, 0, 20.0) + estimate(job, 1, 50.0)
    assert status(job)["rereading_needed"] == {
        "rank": 1,
        "source": SOURCE,
        "seconds": 50.0,
        "is_long": False,
        "reason": "it holds a socket.",
    }
    line = f"a recovery of rank 1 would now spend about 50 s on reading {SOURCE} again, because it holds a socket"
    assert line in summary_lines(status(job)) and line not in risk_lines(status(job))


def test_estimate_ends_with_a_new_epoch_or_with_its_worker():
    job = with_shards("aa")
    estimate(job, 0, 20.0)
    estimate(job, 1, 50.0)
    kill_rank(job, 1)
    assert status(job)["rereading_needed"]["rank"] == 0
    estimate(job, 0, 0.0)
    assert status(job)["rereading_needed"] is None


def test_job_warns_once_above_three_minutes_and_again_at_ten_times_as_long():
    job = with_shards("aa")
    warnings = [
        estimate(job, worker, seconds) for seconds in (170.0, 200.0, 1900.0, 2100.0) for worker in (0, 1)
    ]
    assert [len(lines) for lines in warnings] == [0, 0, 1, 0, 0, 0, 1, 0]
    assert "about 3 min" in warnings[2][0] and "shorter epochs" in warnings[2][0]
    assert warnings[6][0] in risk_lines(status(job))


# ---- progress ----


def test_progress_is_shown_in_the_status_and_now_and_then_in_the_log():
    job = recovering()
    lines = []
    for done in range(25):
        lines += progress(job, 2, done, seconds=float(done))
        job.advance_time(1)
    text = f"rank 1 is reading {SOURCE} up to its position: "
    assert lines == [f"{text}{done}% after {done} s, about 1 min left" for done in (3, 13, 23)]
    assert f"{text}24% after 24 s, about 1 min left" in summary_lines(status(job))
    assert status(job)["rereading"]["left_s"] == 76
    assert progress(job, 2, 100, seconds=100.0) == [f"rank 1 has read {SOURCE} after 1 min"]
    assert status(job)["rereading"] is None


def test_short_rereading_is_not_logged():
    job = recovering()
    assert not progress(job, 2, 0) + progress(job, 2, 50, seconds=1.0) + progress(job, 2, 100, seconds=2.0)


def test_ranks_that_read_together_share_the_line_of_the_slowest():
    job = in_setup()
    progress(job, 0, 10, seconds=2.0)
    [line] = progress(job, 1, 50, seconds=4.0)
    assert line.startswith("rank 0 is reading") and line.endswith("(and 1 other worker)")
    assert not progress(job, 1, 100, seconds=8.0)
    assert progress(job, 0, 100, seconds=20.0) == [f"rank 0 has read {SOURCE} after 20 s"]


# ---- deadlines ----


def test_progress_within_the_restore_extends_its_deadline():
    job = with_shards("aa", spares=2)
    kill_rank(job, 1)
    report_plan(job, 0, 5)
    for done in (0, 30, 60, 100):
        progress(job, 2, done)
        job.advance_time(SETUP_S - 10)
    assert not killed(job)
    job.advance_time(20)
    assert killed(job) == [2] and "has not restored its rank" in job.log_text()


def test_wait_for_a_rereading_does_not_count_towards_the_groups_timeout():
    job = recovering()
    began_s = job.now_s
    for done in (0, 30, 60):
        progress(job, 2, done)
        job.advance_time(SETUP_S - 10)
        time_out(job, [1], waited_s=job.now_s - began_s, is_held_by_keepstep=True)
    progress(job, 2, 100)
    job.advance_time(TIMEOUT_S - 10)
    time_out(job, [1], waited_s=job.now_s - began_s)
    assert not killed(job)
    job.advance_time(20)
    time_out(job, [1], waited_s=job.now_s - began_s)
    assert killed(job) == [2]


@pytest.mark.parametrize("suspect", [0, 2], ids=["survivor", "reader"])
def test_hang_timeout_spares_ranks_while_a_rereading_advances(suspect):
    job = recovering(hang_timeout_s=60.0)
    for done in range(0, 90, 30):
        job.advance_time(SETUP_S - 10)
        progress(job, 2, done)
    job.send(WorkerSuspected(worker=suspect, reason="is idle", first_evidence_s=job.now_s - 100))
    assert not killed(job)


def test_rereading_that_stands_still_is_replaced_although_its_report_is_resent():
    job = recovering()
    progress(job, 2, 40)
    job.advance_time(SETUP_S - 10)
    progress(job, 2, 40)
    assert not killed(job)
    job.advance_time(20)
    assert killed(job) == [2] and "has not advanced for 3600 s" in job.log_text()
    assert status(job)["rereading"] is None


def test_rereading_that_stands_still_again_ends_the_job():
    job = recovering()
    for _ in range(2):
        progress(job, job.generation.ranks[1], 40)
        job.advance_time(SETUP_S + 10)
        if job.machine.state.lifecycle.over is None:
            replace_killed(job)
    assert "a replacement has not helped" in job.machine.state.lifecycle.over.reason


def test_ranks_that_all_stand_still_in_a_resume_count_as_one_hang():
    job = in_setup(max_restarts=5)
    progress(job, 0, 40)
    job.advance_time(5)
    progress(job, 1, 40)
    job.advance_time(SETUP_S)
    assert {0, 1} <= set(killed(job))
    assert list(job.machine.state.stalls.hung_ranks.values()) == [[{0, 1}]]


def test_resume_that_advances_outlasts_the_limit_of_required_protection():
    job = in_setup(require_protection=True)
    for done in range(0, 90, 30):
        progress(job, 0, done)
        job.advance_time(SETUP_S - 10)
    assert job.machine.state.lifecycle.over is None


# ---- migrations ----


def catching_up(job):
    """Return the target of rank 1, once it has warmed up."""
    target = prepare(job, 1).worker
    job.send(MigrationTargetReady(worker=target, rank=1, is_behind=True))
    progress(job, target, 10)
    return target


@pytest.mark.parametrize("failure", ["", "its batches came out differently"])
def test_switch_waits_until_the_target_has_caught_up_or_cannot(failure):
    job = transparent_job()
    target = catching_up(job)
    assert job.generation.number == 0 and status(job)["rereading"]["is_ahead"]
    assert "catch up" in status(job)["moves"][0]["waits"]
    job.send(MigrationTargetReady(worker=target, rank=1, failure=failure))
    assert job.generation.ranks[1] == target
    assert ("while the ranks wait" in job.log_text()) == bool(failure)


def test_rank_of_a_node_that_shuts_down_does_not_wait_for_its_target():
    job = cluster({"a": 1, "b": 1, "c": 1}, world_size=2)
    job.send(ModeChosen(worker=0, mode="transparent"))
    target = catching_up(job)
    job.send(LeaveAnnounced(node=job.machine.state.node_of_rank(1), reason="SIGTERM"))
    assert "switches before its target has caught up" in job.log_text()
    assert job.machine.state.moves.by_rank[1].target == target
    assert job.machine.state.moves.by_rank[1].stage in ("ready", "switching")


def test_rank_of_a_node_that_shuts_down_waits_for_the_warm_up_of_a_new_target():
    job = cluster({"a": 1, "b": 1, "c": 1, "d": 1}, world_size=2)
    job.send(ModeChosen(worker=0, mode="transparent"))
    job.die(catching_up(job))
    move = job.machine.state.moves.by_rank[1]
    job.send(MigrationSourceReady(worker=move.source, target=move.target, address="x:1"))
    job.send(LeaveAnnounced(node=job.machine.state.node_of_rank(1), reason="SIGTERM"))
    assert move.stage == "preparing" and job.generation.number == 0


def test_target_that_stands_still_is_replaced_without_an_incident():
    job = transparent_job()
    target = catching_up(job)
    job.advance_time(SETUP_S + 10)
    assert killed(job) == [target] and job.machine.state.incident is None


def test_progress_of_a_target_does_not_excuse_a_hung_rank():
    job = with_shards("aa", spares=2)
    target = catching_up(job)
    job.advance_time(TIMEOUT_S + 5)
    progress(job, target, 20)
    time_out(job, [0])
    assert killed(job) == [0]
