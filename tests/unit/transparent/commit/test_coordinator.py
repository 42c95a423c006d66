"""The orders that a commit point must keep, and the ways in which protection and the script end."""

from unittest import mock

import pytest

from keepstep.core.checkpoints.barrier import end_of_protection
from keepstep.core.types import BACKWARD_LOSS_KEY
from keepstep.core.worker.commit import RankCondition
from keepstep.transparent.commit.coordinator import ENDED_EARLY, MISALIGNED
from keepstep.transparent.deferred import until_backward
from keepstep.wire.memory.shared_memory import Phase

# Each entry has a call, a call that must follow it, and the reason. All other orders are free.
ORDERS = [
    # The snapshot holds everything that the step has done.
    ("collectives.await_tasks", "capture", "a running task could change the state"),
    ("collectives.wait_idle", "capture", "a running collective could change the tensors"),
    ("files.end_segment", "capture", "the record lists the step's writes"),
    ("files.before_capture", "capture", "the capture adds the files that the script holds"),
    ("mirror.before_capture", "capture", "a snapshot would take the mirror's hooks for the script's"),
    ("census.at_commit_point", "capture", "the snapshot has the state that the census adopts"),
    ("capture", "census.after_capture", "the census confirms that its adoptions are held"),
    ("drills.end_segment", "capture", "the capture is no part of the segment that a drill repeats"),
    # Once any rank has passed the barrier, every rank's step can be recovered.
    ("recovery.start", "collectives.barrier", "only a recovery ends a barrier whose peer is lost"),
    ("store.store", "backup.wait_for_backup", "the backup must have this step's record"),
    ("backup.wait_for_backup", "collectives.barrier", "the node may be lost right after the barrier"),
    ("mirror.before_barrier", "collectives.barrier", "the mirror must be able to reach the step"),
    ("migration.before_barrier", "collectives.barrier", "a migration's switch is agreed in the barrier"),
    ("values.end_segment", "update", "a repeated step is compared before its update"),
    # Until then, the step may be repeated.
    ("collectives.barrier", "update", "no rank may be ahead of the committed step"),
    ("collectives.barrier", "collectives.commit", "a replacement needs the logged collectives"),
    ("collectives.barrier", "store.mark_committed", "a replacement needs the previous record"),
    ("collectives.barrier", "drills.committed", "a drill restores only a committed record"),
    ("collectives.barrier", "saver.committed", "a checkpoint holds only a committed record"),
    # The update's writes are told apart from the script's, and its result is what gets copied.
    ("tensors.serving.plan_checksums", "update", "the plan says whether this update is checksummed"),
    ("tensors.before_update", "update", "earlier writes are the script's"),
    ("update", "tensors.after_update", "later writes are the script's"),
    ("tensors.after_update", "mirror.after_update", "a mirror copies the updated tensors"),
    ("tensors.after_update", "saver.updated", "a checkpoint copies the updated tensors"),
    ("tensors.after_update", "drills.updated", "a drill copies the updated tensors"),
    ("tensors.after_update", "migration.after_update", "a migration copies the updated tensors"),
    ("update", "nan_watch.start", "the update may have made a weight NaN"),
    ("update", "state_reports.after_update", "the first update creates the optimizer's state"),
    # A replacement repeats only what follows the update.
    ("writer.flush", "files.begin_segment", "Keepstep's report is no write of the script"),
    ("update", "tasks.begin_segment", "the update's tasks are not repeated"),
    ("update", "drills.begin_segment", "the update is no part of a drill"),
    ("update", "values.begin_segment", "the next step's batches follow the update"),
]
RELEASES = ["remove_hooks", "files.close", "heap.release", "store.release", "collectives.release"]


@pytest.mark.parametrize(
    ("earlier", "later"), [pytest.param(earlier, later, id=reason) for earlier, later, reason in ORDERS]
)
def test_each_commit_point_keeps_the_order(rank, earlier, later):
    rank.forget_calls()
    rank.step(2)
    assert rank.count(later) == 2
    rank.assert_before(earlier, later)


def test_first_commit_starts_the_watch_of_the_inputs(rank):
    rank.step()
    rank.assert_before("collectives.barrier", "inputs.committed")


@pytest.mark.parametrize("has_backward", [False, True])
def test_later_rounds_of_the_inputs_wait_for_a_backward_pass_or_the_next_step(rank, has_backward):
    rank.step(2)
    assert rank.count("inputs.committed") == 1
    if has_backward:
        until_backward.run()
        assert rank.count("inputs.committed") == 2
    rank.step()
    assert rank.count("inputs.committed") == 2


def test_healthy_rank_keeps_its_protection(rank):
    rank.step(2)
    assert not any(map(rank.count, RELEASES))
    assert rank.commits.condition is RankCondition.COMMITTING


def test_healthy_step_asks_nothing_of_the_store_or_the_controller(rank):
    rank.step(10)
    assert rank.session.store.mock_calls == []
    assert rank.session.sent(object) == []


def test_step_is_reported_with_its_loss(rank):
    rank.step(3)
    rank.parts.writer.flush.assert_called_with(1, 2, 0, waits=False)
    assert rank.parts.writer.waiting == {BACKWARD_LOSS_KEY: 0.5}
    assert rank.session.segment.step == 3


def test_recoveries_are_deferred_during_the_update(rank):
    rank.commits.before_update(rank.parts.point)
    assert rank.session.machine.masked
    assert rank.session.segment.phase is Phase.UPDATE
    rank.commits.after_update(rank.optimizer)
    assert not rank.session.machine.masked
    assert rank.session.segment.phase is Phase.STEP


def test_exception_in_an_update_is_not_retried(rank):
    rank.commits.before_update(rank.parts.point)
    try:
        raise MemoryError
    except MemoryError:
        rank.commits.after_update(rank.optimizer)
    assert not rank.session.retries_exceptions
    rank.step()
    assert rank.session.retries_exceptions
    assert rank.session.machine.step_count == 2


@pytest.mark.parametrize(
    ("last_bucket_ns", "device_ns", "computed_ns"), [(0, 0, 100), (80, 0, 80), (0, 30, 130)]
)
def test_capture_is_subtracted_from_the_compute_time_once(rank, last_bucket_ns, device_ns, computed_ns):
    def capture(point, step, device_wait):
        now_ns.return_value = 150
        device_wait.within_capture_ns = device_ns
        return mock.Mock(problems=())

    waits = rank.session.groups.waits
    waits.handed_ns = last_bucket_ns
    rank.parts.capture.side_effect = capture
    with mock.patch("time.monotonic_ns", return_value=100) as now_ns:
        rank.commits.before_update(rank.parts.point)
    assert waits.take(150) == computed_ns


# ---- the wait for the GPU -----------------------------------------------------------------------


@pytest.mark.parametrize("follows_recovery", [False, True])
def test_capture_starts_while_the_gpu_works_unless_a_verification_is_due(rank, follows_recovery):
    rank.parts.collectives.only_device_is_busy.return_value = True
    rank.recovery.verification_due = follows_recovery
    rank.step()
    if follows_recovery:
        rank.assert_before("collectives.wait_idle", "capture")
    else:
        rank.assert_before("capture", "collectives.wait_idle")


@pytest.mark.parametrize("capture_fails_first", [False, True])
def test_gpu_error_during_a_capture_does_not_end_protection(rank, capture_fails_first):
    rank.parts.collectives.only_device_is_busy.return_value = True
    rank.parts.collectives.wait_idle.side_effect = RuntimeError("CUDA error")
    if capture_fails_first:
        rank.parts.capture.side_effect = RuntimeError("a consequence")
    with pytest.raises(RuntimeError, match="CUDA error"):
        rank.step()
    assert not rank.session.checks.failing
    assert rank.stored_digests() == rank.contributions() == []


# ---- the end of protection ----------------------------------------------------------------------


def test_rank_signals_the_end_of_its_protection_in_one_last_barrier(rank):
    rank.parts.collectives.why_job_cannot_recover.return_value = "DeepEP"
    rank.step(3)
    assert rank.contributions() == [end_of_protection(0)]
    assert not any(map(rank.count, ["capture", "tensors.before_update", "files.begin_segment"]))
    assert rank.session.checks.disabled_reason == "DeepEP"


def test_copies_are_freed_once_after_the_last_committed_update(rank):
    rank.barriers.append(lambda: end_of_protection(0))
    rank.commits.before_update(rank.parts.point)
    assert rank.commits.condition is RankCondition.ENDING
    assert rank.session.checks.disabled
    assert not any(map(rank.count, RELEASES))
    rank.commits.after_update(rank.optimizer)
    assert rank.commits.condition is RankCondition.COUNTING
    assert set(map(rank.count, RELEASES)) == {1}
    rank.forget_calls()
    rank.step()
    assert not any(map(rank.count, [*RELEASES, "files.end_segment"]))


def test_unprotected_rank_still_publishes_its_steps(rank):
    rank.session.unsupported("DeepEP")
    rank.step(4)
    assert rank.session.segment.step == rank.session.machine.step_count == 4
    assert rank.session.segment.published == 3


def test_problem_of_one_rank_leaves_the_others_protected(rank):
    rank.parts.collectives.why_rank_cannot_recover.return_value = "its setup is too large"
    rank.step(2)
    assert rank.contributions() == [0, 0]
    rank.session.store.add.assert_called_once()


def test_failed_release_does_not_stop_the_others(rank):
    rank.parts.heap.release.side_effect = OSError
    rank.commits.release()
    assert set(map(rank.count, RELEASES)) == {1}


@pytest.mark.parametrize("reaches_barrier", [False, True])
def test_misaligned_rank_trains_on_without_barriers(rank, reaches_barrier):
    rank.parts.collectives.watcher.misaligned = True
    rank.parts.collectives.wait_idle.return_value = reaches_barrier
    rank.barriers.append(lambda: None)
    rank.step(3)
    rank.commits.finish()
    assert rank.commits.condition is RankCondition.DETACHED
    assert len(rank.contributions()) == reaches_barrier
    assert MISALIGNED in rank.session.checks.disabled_reason
    assert rank.session.segment.step == 3
    rank.parts.collectives.commit.assert_not_called()
    rank.parts.collectives.stop_logging.assert_called_once()


def test_rank_of_a_finished_job_reports_no_problem(rank):
    rank.session.released = True
    rank.step(2)
    assert rank.commits.condition is RankCondition.DETACHED
    assert rank.contributions() == []
    assert not rank.session.checks.failing


# ---- the end of the script ----------------------------------------------------------------------


def test_script_ends_with_a_barrier_that_has_no_snapshot(rank):
    rank.step(2)
    rank.forget_calls()
    rank.commits.finish()
    # The other ranks exit after the barrier, and a running save may need them.
    rank.assert_before("saver.finish", "collectives.barrier")
    rank.assert_before("collectives.saves.wait", "collectives.barrier")
    rank.parts.nan_watch.at_end.assert_called_once_with(2)
    assert rank.count("store.store") == rank.count("mirror.before_barrier") == 0
    assert rank.progress.final_step == 2
    assert rank.session.segment.phase is Phase.DONE
    assert rank.session.machine.masked


def test_unprotected_rank_does_not_look_hung_in_the_final_barrier(rank):
    phases = []
    rank.barriers += [lambda: phases.append(rank.session.segment.phase) or 0] * 2
    rank.session.unsupported("DeepEP")
    rank.step(2)
    rank.commits.finish()
    assert phases == [Phase.GATE, Phase.WAITING]
    rank.parts.collectives.barrier.assert_called_with(0, final=True)


def test_script_without_a_step_ends_without_a_barrier(rank):
    rank.commits.finish()
    assert rank.contributions() == []
    rank.parts.collectives.reconnector.wait_for_direct.assert_called_once()


def test_script_that_ends_before_the_others_is_not_done(rank):
    rank.step()
    rank.parts.collectives.watcher.misaligned = True
    rank.barriers.append(lambda: None)
    rank.commits.finish()
    assert ENDED_EARLY in rank.session.checks.disabled_reason
    assert rank.session.segment.phase is not Phase.DONE
