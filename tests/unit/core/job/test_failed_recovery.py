"""What the controller does after a recovery has failed, or its repeated step has differed."""

import itertools

import pytest

from keepstep.core.actions import AcceptStep, EndJob, Persist, RescueCheckpoint
from keepstep.core.causes import RecoveryFault
from keepstep.core.events import (
    AgentJoined,
    CheckpointOffered,
    CheckpointRejected,
    RestoreFailed,
    Resumed,
    StepDiffered,
    StopRequested,
    WorkerIdle,
)
from keepstep.core.job.failed_recovery import FallbackFacts, choose_fallback
from keepstep.core.job.machine import JobMachine
from keepstep.core.repeated_step import UNREPEATABLE_SCRIPT, StepComparison, needs_trial, with_other_batches
from keepstep.core.scheduling.requeue import JobEnd, reason_to_requeue
from keepstep.exit_codes import EXIT_RECOVERY_FAILED
from tests.unit.core import transparent_job
from tests.unit.core.checkpointing_job import stored
from tests.unit.core.harness import of
from tests.unit.core.job.checkpointing.test_giving_up import STEP, end_of, raise_in, serve_save, training
from tests.unit.core.transparent_job import after_controller_restart, kill_rank, killed, replace_killed

OTHER_LOSS = StepComparison(loss_difference=0.21)


def fail(job, fault, rank=1, **facts):
    job.send(RestoreFailed(worker=job.generation.ranks[rank], rank=rank, reason="why", fault=fault, **facts))


def replaced(job):
    kill_rank(job, 1)
    replace_killed(job)
    return job


def differ(job, result, rank=1, comparison=OTHER_LOSS):
    """Report a differing step, and return whether it is accepted."""
    worker, generation = job.generation.ranks[rank], job.generation.number
    report = StepDiffered(
        worker=worker, generation=generation, step=STEP, comparison=comparison, result=result
    )
    is_accepted = bool(of(AcceptStep, job.send(report)))
    if not (is_accepted or job.machine.state.recovery.faults):
        replace_killed(job)
    return is_accepted


def resume(job):
    for worker in job.generation.ranks:
        job.send(
            Resumed(worker=worker, generation=job.generation.number, step=STEP + 1, comparison=OTHER_LOSS)
        )
    return job.persisted("incident_closed")[-1]


def test_no_fallback_saves_wrong_state_or_restarts_without_hidden_state():
    subsets = [set(some) for size in range(6) for some in itertools.combinations(RecoveryFault, size)]
    for faults, flags in itertools.product(subsets, itertools.product((False, True), repeat=4)):
        facts = FallbackFacts(faults, *flags)
        saves, restarts = choose_fallback(facts)
        assert not saves or (facts.can_save and RecoveryFault.LOST_STATE not in faults), facts
        assert not restarts or RecoveryFault.HIDDEN_STATE not in faults, facts
        assert not restarts or facts.may_roll_back or (saves and facts.has_budget), facts
        # A job that ends keeps its last good step.
        assert restarts or saves == (facts.can_save and RecoveryFault.LOST_STATE not in faults), facts


@pytest.mark.parametrize("saved_step", [0, 6])
def test_step_that_takes_another_path_restarts_all_ranks_from_the_last_step(saved_step):
    job = replaced(training(saved_step=saved_step))
    fail(job, RecoveryFault.REPEATED_STEP)
    serve_save(job)
    job.find(stored(STEP, mode="transparent")).start_ranks().resume_all(STEP + 1)
    [incident] = job.persisted("incident_closed")
    assert (incident["resolution"], incident["steps_lost"]) == ("rollback", 0) and not of(EndJob, job.past)


@pytest.mark.parametrize("has_older", [False, True])
def test_last_step_that_cannot_be_resumed_leads_to_an_older_checkpoint(has_older):
    job = replaced(training(saved_step=6 * has_older))
    fail(job, RecoveryFault.REPEATED_STEP)
    serve_save(job)
    found = [stored(step, mode="transparent") for step in (STEP, 6)][: 1 + has_older]
    job.find(*found).start_ranks(load=False)
    job.send(
        CheckpointRejected(worker=job.generation.ranks[0], name=found[0].name, reason="no", damaged=False)
    )
    if has_older:
        assert job.find(*found).start_ranks().generation.start_step == 6
    else:
        assert end_of(job)["exit_code"] == EXIT_RECOVERY_FAILED


@pytest.mark.parametrize("mode", ["transparent", "model-aware"])
def test_lost_state_rolls_back_without_a_save(mode):
    job = replaced(training(mode, saved_step=6))
    fail(job, RecoveryFault.LOST_STATE, has_trained=True)
    job.find(stored(6, mode=mode)).start_ranks().resume_all(7)
    assert job.persisted("incident_closed")[0]["steps_lost"] == STEP - 6 and not of(
        RescueCheckpoint, job.past
    )


def test_lost_state_without_a_checkpoint_ends_the_job_and_names_the_choices():
    job = replaced(transparent_job.with_shards("aa"))
    fail(job, RecoveryFault.LOST_STATE, rank=0, has_trained=True)
    end = end_of(job)
    assert (end["exit_code"], end["unsaved_steps"]) == (EXIT_RECOVERY_FAILED, 5)
    assert "--checkpoint-dir" in job.log_text() and "--max-restarts" in job.log_text()


def test_lost_state_cancels_a_save_that_has_begun():
    job = training(shards="aaa", world_size=3)
    fail(replaced(job), RecoveryFault.HIDDEN_STATE)
    for worker in (0, 2):
        job.send(CheckpointOffered(worker=worker, step=STEP, lineage="l"))
    orders = [order for order in of(RescueCheckpoint, job.past) if order.name]
    for order in orders[1:]:
        for rank in order.ranks:
            job.write(order.name, STEP, rank, worker=order.worker)
    fail(job, RecoveryFault.LOST_STATE, rank=2, has_trained=True)
    for rank in orders[0].ranks:
        job.write(orders[0].name, STEP, rank, worker=orders[0].worker)
    assert end_of(job)["unsaved_steps"] == STEP and "known to be wrong" in job.log_text()


def test_new_controller_does_not_retry_a_wrong_recovery():
    job = replaced(training(saved_step=6))
    fail(job, RecoveryFault.LOST_STATE, has_trained=True)
    ledger = of(Persist, job.past)
    decided = next(index for index, entry in enumerate(ledger) if entry.body.get("about") == "restart")
    job.machine = JobMachine.resume(job.machine.config, ledger[:decided])
    job.send(AgentJoined(node="node0", peer="node0:1", slots=3, workers=(0,)))
    job.advance_time(1)
    assert job.machine.state.lifecycle.restarting and len(job.machine.state.generations) == 2


def test_step_that_differs_in_the_same_way_ends_the_job_after_a_save():
    job = replaced(training(saved_step=6))
    assert not any(differ(job, "same") for _ in range(3))
    job.send(StopRequested(signal="SIGTERM", reason="the time limit is near"))
    serve_save(job)
    end = end_of(job)
    assert end["exit_code"] == EXIT_RECOVERY_FAILED and f"step {STEP} is saved" in end["reason"]
    assert "a loss that differs by 21%" in end["reason"] and "start the job again" in job.log_text()
    assert reason_to_requeue(JobEnd(exit_code=end["exit_code"], by=end["by"]), "the time limit") is None
    [incident] = job.persisted("incident_closed")
    assert incident["comparison"]["result"] == "different" and not incident["bit_exact"]


@pytest.mark.parametrize("results", ["ab", "aab"])
def test_script_that_does_not_repeat_itself_goes_on(results):
    job = replaced(training())
    assert [differ(job, result) for result in results] == [False] * (len(results) - 1) + [True]
    incident = resume(job)
    assert UNREPEATABLE_SCRIPT in incident["unverified"] and "inexact_reason" not in incident
    assert incident["steps_lost"] == 0 and job.machine.snapshot()["restarts"] == 0


@pytest.mark.parametrize("has_new_controller", [False, True])
def test_such_a_script_pays_for_one_trial_only(has_new_controller):
    job = replaced(transparent_job.with_shards("aa", spares=2))
    assert not differ(job, "a") and differ(job, "b")
    resume(job)
    if has_new_controller:
        job = after_controller_restart(job)
        job.send(WorkerIdle(worker=3, readiness="warm"))
    assert differ(replaced(job), "c")
    assert "inexact_reason" not in resume(job)


def test_only_one_rank_is_tried():
    job = replaced(training(shards="aaa", world_size=3))
    assert not differ(job, "a") and differ(job, "b", rank=2)
    assert killed(job) == [3]


def test_first_attempt_of_a_step_that_raised_proves_nothing():
    job = training()
    raise_in(job, 1)
    replace_killed(job)
    assert differ(job, "a")


def test_earlier_batches_are_evidence_even_after_a_step_that_raised():
    job = training()
    raise_in(job, 1)
    replace_killed(job)
    assert not any(differ(job, "same", comparison=with_other_batches(None)) for _ in range(3))
    serve_save(job)
    assert "a loader's position" in end_of(job)["reason"]


@pytest.mark.parametrize(
    ("step", "is_tried"),
    [
        (None, True),
        (StepComparison(batches_differ=True), True),
        (StepComparison(batches_differ=False), False),
        (StepComparison(batches_differ=True, loss_difference=0.0), False),
    ],
)
def test_repeated_step_can_clear_a_loader_that_has_reread_other_batches(step, is_tried):
    assert needs_trial(with_other_batches(step), has_known_gap=True) == is_tried


def test_last_copy_of_a_shard_is_not_risked_for_a_trial():
    job = replaced(training(shards="ab"))
    assert differ(job, "a") and differ(job, "a")
    assert "clearly differs" in resume(job)["inexact_reason"]


def test_report_of_an_earlier_incident_kills_no_worker():
    job = replaced(training())
    job.resume_all(STEP + 1)
    worker = job.generation.ranks[1]
    kill_rank(job, 0)
    report = StepDiffered(worker=worker, generation=1, step=STEP, comparison=OTHER_LOSS, result="a")
    assert of(AcceptStep, job.send(report)) and worker not in killed(job)
