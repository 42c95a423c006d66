"""When a rehearsal is rejected, canceled or carried out, and how it is counted."""

import pytest

from keepstep.client.views.status import summary_lines
from keepstep.core import events
from keepstep.core.actions import CancelRehearsal, SaveCheckpoint, SignalRehearsal
from keepstep.core.job import status
from keepstep.core.job.retries.rehearsal import why_reject_rehearsal
from keepstep.core.repeated_step import StepComparison
from keepstep.ledger.incidents import IncidentIndex
from keepstep.ledger.status import live_status
from tests.support.work import lines_run
from tests.unit.core import harness, transparent_job
from tests.unit.core.accounting.test_guarantee import only
from tests.unit.core.harness import of
from tests.unit.core.job.checkpointing import test_giving_up
from tests.unit.core.job.retries.test_nan import reject
from tests.unit.core.transparent_job import (
    after_controller_restart,
    kill_rank,
    killed,
    replace_killed,
    with_shards,
)

REQUEST = events.RehearsalRequested(by="ada")
EQUAL = StepComparison(loss_difference=0.0, gradient_difference=0.0)
DISTURBANCES = {
    "the job is ending": events.StopRequested(signal="SIGTERM"),
    "a migration": events.MigrationRequested(rank=1),
    "a recovery is under way": events.FailureReported(worker=1, generation=0, reason="reset"),
    "protection is off": events.SelfCheckFailed(worker=1, check="record", reason="a socket"),
    "is not connected": events.AgentDisconnected(node="here", reason="reset"),
}


def requested(job=None):
    job = job or with_shards("aa")
    assert job.machine.rejection_reason(REQUEST) is None
    job.send(REQUEST)
    return job


def pause(job, *ranks, step=6, **facts):
    reject(job, *ranks, step=step, is_rehearsal=True, has_nan=False, **facts)
    return job


def resume(job, comparison=EQUAL):
    replace_killed(job)
    for worker in job.generation.ranks:
        job.send(
            events.Resumed(worker=worker, generation=job.generation.number, step=7, comparison=comparison)
        )
    return job


def result(job):
    return "{stage}: {detail}".format(**job.machine.snapshot()["rehearsal"])


def released(job, step=6):
    return {action.worker for action in of(CancelRehearsal, job.past) if action.step == step}


def status_text(job):
    return "\n".join(
        summary_lines(live_status(job.machine.snapshot(), IncidentIndex(), mode="run", started_s=0))
    )


def test_no_rank_is_killed_before_all_have_reported():
    job = pause(requested(), 1, 1)
    assert "nothing is saved first" in result(job) and not killed(job)
    assert killed(pause(job, 0)) == [0, 1] and job.machine.snapshot()["state"] == "rehearsing"


def test_rehearsal_is_charged_to_nothing():
    job = resume(pause(requested(with_shards("ab", spares=0, max_restarts=0))))
    assert result(job).startswith("agreed") and only(job).exempt == "a requested rehearsal"
    assert not {"retry", "restart", "slot_failure"} & {note["about"] for note in job.persisted("note")}
    assert job.machine.snapshot()["restarts"] == 0 and "NaN" not in job.log_text()


def test_duration_begins_at_the_barrier():
    job = requested()
    job.advance_time(30)
    pause(job, 1, stash_s=2.0).advance_time(3)
    assert "the recovery took 5.1 s" in result(resume(pause(job, 0, stash_s=5.0)))


def test_status_suggests_a_rehearsal_until_one_has_agreed():
    job = with_shards("aa")
    assert "no --checkpoint-dir to fall back on: keepstep rehearse" in status_text(job)
    text = status_text(resume(pause(requested(job))))
    assert "keepstep rehearse" not in text and "rehearsal 1 agreed" in text and "unverified" in text


def test_suggestion_warns_after_a_failed_census():
    job = with_shards("aa")
    assert "may change the training" not in status_text(job)
    job.send(events.CensusTaken(worker=1, ok=False, step=3, detail="lib.counter", drill_address=""))
    assert "may change the training" in status_text(job)


def test_difference_stays_in_the_status():
    job = resume(pause(requested()), StepComparison(loss_difference=0.5))
    assert not only(job).counted
    job = after_controller_restart(job)
    assert "unverified: rehearsal 1 differed" in status_text(job)
    assert "has changed the training" in job.machine.rejection_reason(REQUEST)


@pytest.mark.parametrize(("difference", "stage"), [(1e-6, "agreed"), (1e-3, "inconclusive")])
def test_loss_that_other_dropout_masks_could_explain_is_no_agreement(difference, stage):
    comparison = StepComparison(loss_difference=difference, gradient_difference=0.01)
    assert result(resume(pause(requested()), comparison)).startswith(stage)


def test_nothing_to_compare_is_no_agreement():
    assert result(resume(pause(requested()), None)).startswith("inconclusive")


def with_incomplete_mirrors():
    job = transparent_job.training()
    for rank, shard in enumerate("ab"):
        job.send(events.StateDescribed(worker=rank, rank=rank, step=2, shard=shard, place=shard))
    return job


@pytest.mark.parametrize(
    ("make_job", "reason"),
    [
        (harness.training, "needs transparent mode"),
        (transparent_job.launched, "still starting"),
        (transparent_job.in_setup, "still starting"),
        (lambda: after_controller_restart(with_shards("aa")), "still starting"),
        (with_incomplete_mirrors, "no complete mirror covers ranks"),
        (requested, "rehearsal 1 is still under way"),
    ],
)
def test_job_that_is_not_ready_rejects_the_request(make_job, reason):
    job = make_job()
    assert reason in job.machine.rejection_reason(REQUEST) and "keepstep rehearse" not in status_text(job)
    assert not of(SignalRehearsal, job.send(REQUEST))


@pytest.mark.parametrize("reason", DISTURBANCES)
def test_disturbance_releases_all_ranks(reason):
    job = pause(requested(), 1)
    job.send(DISTURBANCES[reason])
    assert result(job).startswith("canceled") and reason in result(job) and released(job) == {0, 1}
    assert reason in job.machine.rejection_reason(REQUEST)


@pytest.mark.parametrize("facts", [{"is_stored": False}, {"unrepeatable_reason": "it has no snapshot"}])
def test_one_rank_cancels_it_for_all(facts):
    job = pause(pause(requested(with_shards("ab")), 1, **facts), 0)
    assert "cannot be repeated" in result(job) and "rank 1" in result(job)
    assert released(job) == {0, 1} and not killed(job) and not job.persisted("incident")


def test_resent_reports_do_not_count_for_the_next_rehearsal():
    job = requested(pause(requested(), step=8, is_stored=False))
    assert not killed(pause(job, step=8))
    assert killed(pause(job, step=9)) == [0, 1]


def test_missing_report_cancels_it_at_the_deadline():
    job = pause(requested(with_shards("aa", setup_timeout_s=20)), 1)
    job.advance_time(21)
    assert "deadline" in result(job) and released(job) == {0, 1}


def test_new_controller_releases_waiting_ranks():
    job = pause(after_controller_restart(pause(requested(), 1)))
    assert result(job) == "canceled: the controller has restarted"
    assert released(job) == {0, 1} and not killed(job)


def test_new_controller_completes_a_decided_restart():
    job = pause(after_controller_restart(pause(requested())))
    assert killed(job) == [0, 1] and not released(job)
    assert result(resume(job)).startswith("agreed")


def test_decided_restart_follows_the_last_agent_even_if_that_has_no_rank():
    job = with_shards("aa", spares=2, slots=3)
    job.send(events.AgentJoined(node="there", slots=1))
    job.advance_time(60)
    [spare] = job.machine.state.members.of_node("there")
    job = pause(after_controller_restart(pause(requested(job))))
    assert set(killed(job)).isdisjoint({0, 1})
    job.send(events.AgentJoined(node="there", slots=1, workers=(spare.number,)))
    assert killed(job)[-2:] == [0, 1] and result(resume(job)).startswith("agreed")


@pytest.mark.parametrize("stage", ["saving", "waiting"])
def test_script_that_ends_before_the_barrier_cancels_it(stage):
    job = requested(test_giving_up.training() if stage == "saving" else None)
    assert result(job).startswith(stage)
    for worker in job.generation.ranks:
        job.send(events.WorkerFinished(worker=worker, step=11, generation=0))
    assert result(job) == "canceled: the job is ending"
    assert not set(killed(job)) & {0, 1} and not job.persisted("incident")


def test_barrier_follows_the_save():
    job = requested(test_giving_up.training(saved_step=5))
    assert not of(SignalRehearsal, job.past)
    job.save(11)
    saves = of(SaveCheckpoint, job.past)
    job.advance_time(job.spec.every_s + 1)
    assert "step 11 is saved" in result(job) and len(of(SignalRehearsal, job.past)) > 1
    assert of(SaveCheckpoint, job.past) == saves  # the kills would fail another one


def test_failed_save_cancels_it():
    job = requested(test_giving_up.training())
    job.write(job.begin_save(11), 11, 0, error="disk full")
    assert result(job) == "canceled: the save failed (rank 0: disk full)" and not of(
        SignalRehearsal, job.past
    )


def test_death_during_the_restart_counts_as_a_failure():
    job = pause(requested())
    replace_killed(job)
    kill_rank(job, 1)
    assert "included a real failure" in result(resume(job)) and only(job).counted


def test_node_that_is_lost_after_the_kills_becomes_the_cause():
    job = pause(requested())
    job.send(events.AgentLost(node="here", reason="power"))
    assert job.persisted("incident_phase")[-1]["cause"] == "node"


def test_lost_steps_count_against_the_guarantee():
    job = pause(requested())
    replace_killed(job)
    job.send(events.RestoreFailed(worker=job.generation.ranks[0], rank=0, reason="no class", retry=False))
    assert result(job).startswith("failed") and "6 steps lost" in result(job)
    assert only(job).counted and only(job).supported and not only(job).resolved


def test_status_learns_whether_it_can_rehearse_without_scanning_the_ranks(monkeypatch):
    work = []
    monkeypatch.setattr(
        status,
        "why_reject_rehearsal",
        lambda *args: work.append(lines_run(lambda: why_reject_rehearsal(*args))),
    )
    for size in (2, 32):
        job = with_shards("a" * size)
        job.machine.state.protection.self_checks = {worker: {} for worker in range(size)}  # they pass again
        assert job.machine.rejection_reason(REQUEST) is None
        job.machine.snapshot(0)
    small, large = work
    assert large == small
