"""A commit barrier that fails, finds NaN gradients or starts a rehearsal."""

import pytest
import torch

from keepstep import clock
from keepstep.core.actions import CancelRehearsal, SignalRehearsal
from keepstep.core.checkpoints.barrier import nan_found, rehearsal_due
from keepstep.core.events import FailureReported, StepRejected
from keepstep.exit_codes import EXIT_NAN
from keepstep.transparent import step_retry
from tests.support.transparent_session import Exited
from tests.unit.transparent.commit.rank import record_at


def assert_attempts(rank, count: int) -> None:
    """Assert the number of barriers, and that the step could be recovered before each of them."""
    assert rank.count("collectives.barrier") == count
    rank.assert_before("store.store", "collectives.barrier")
    rank.assert_before("mirror.before_barrier", "collectives.barrier")


def note_at_each_barrier(rank, observe) -> list:
    """Return a list that gets the result of `observe` whenever the rank enters a barrier."""
    seen = []
    barrier = rank.parts.collectives.barrier.side_effect

    def observed_barrier(*args, **kwargs):
        seen.append(observe())
        return barrier(*args, **kwargs)

    rank.parts.collectives.barrier.side_effect = observed_barrier
    return seen


def test_snapshot_is_stored_under_the_lineage_that_its_update_leads_to(rank):
    rank.step()
    lineage = rank.session.machine.lineage
    rank.parts.store.store.assert_called_once_with(record_at(0), 1, lineage.digest)
    rank.parts.mirror.before_barrier.assert_called_once_with(rank.parts.point, lineage, stored=True)


@pytest.mark.parametrize("is_saving", [False, True])
def test_migration_waits_for_a_save_of_the_script(rank, is_saving):
    rank.parts.collectives.saves.any_running = is_saving
    rank.step()
    rank.parts.migration.before_barrier.assert_called_once_with(restorable=not is_saving)


def test_failed_barrier_is_repeated_with_the_same_capture_under_a_new_lineage(rank):
    rank.barriers.append(lambda: None)
    rank.session.while_waiting.append(rank.recover)
    verifications = note_at_each_barrier(rank, lambda: rank.count("tensors.restore.verify_recovery"))
    rank.step()
    assert_attempts(rank, 2)
    assert verifications == [0, 1]
    assert rank.count("capture") == rank.count("collectives.commit") == 1
    first, second = rank.stored_digests()
    assert first != second == rank.session.machine.lineage.digest


def test_failed_barrier_counts_if_the_peer_has_passed_it(rank):
    rank.barriers.append(lambda: None)
    rank.session.while_waiting.append(lambda: rank.recover(peer_has_passed=True))
    rank.step()
    assert_attempts(rank, 1)
    rank.assert_before("collectives.barrier", "collectives.commit")
    assert rank.stored_digests() == [rank.session.machine.lineage.digest]


def test_barrier_does_not_count_once_a_recovery_has_begun(rank):
    rank.barriers.append(lambda: rank.session.groups.abort("a timeout") or 0)
    rank.session.while_waiting.append(rank.recover)
    rank.step()
    assert_attempts(rank, 2)


def test_snapshot_is_stored_again_after_a_recovery_just_before_the_barrier(rank):
    rank.parts.backup.wait_for_backup.side_effect = lambda: rank.session.generation_number or rank.recover()
    stores = note_at_each_barrier(rank, lambda: rank.count("store.store"))
    rank.step()
    assert stores == [2]
    assert rank.stored_digests()[-1] == rank.session.machine.lineage.digest


# ---- NaN gradients ------------------------------------------------------------------------------


def kill():
    raise Exited


@pytest.fixture
def mirrored(make_rank):
    """A mirrored rank with `--on-nan retry`, after one step."""
    rank = make_rank(on_nan="retry")
    rank.parts.mirror.assigned = True
    rank.step()
    rank.forget_calls()
    return rank


def step_until_killed(rank) -> StepRejected:
    rank.session.while_waiting.append(kill)
    with pytest.raises(Exited):
        rank.step()
    (report,) = rank.session.sent(StepRejected)
    return report


def test_nan_gradients_reach_no_snapshot_mirror_or_vote(mirrored):
    mirrored.weight.grad[0] = torch.nan
    assert step_until_killed(mirrored).has_nan
    assert mirrored.contributions()[-1] == nan_found(0)
    assert not any(map(mirrored.count, ["store.store", "collectives.commit", "update"]))
    assert mirrored.parts.mirror.before_barrier.call_args.kwargs == {"stored": False}
    assert mirrored.session.machine.attempt is None


@pytest.mark.parametrize("is_kept", [False, True])
def test_nan_of_a_peer_is_reported_with_the_result_of_a_stash(mirrored, is_kept):
    mirrored.parts.mirror.is_state_kept.return_value = is_kept
    mirrored.barriers.append(lambda: nan_found(0))
    report = step_until_killed(mirrored)
    assert (report.step, report.has_nan, report.is_stored) == (1, False, is_kept)
    mirrored.assert_before("mirror.before_restart", "mirror.is_state_kept")
    assert mirrored.count("update") == 0


def test_nan_in_the_first_step_has_nothing_to_stash(make_rank):
    rank = make_rank(on_nan="retry")
    rank.weight.grad[0] = torch.nan
    assert not step_until_killed(rank).is_stored
    rank.parts.mirror.before_restart.assert_not_called()


def test_rank_that_is_not_restarted_in_time_resumes_its_mirror_after_a_recovery(mirrored, monkeypatch):
    monkeypatch.setattr(clock, "wait_for", lambda *_: False)
    mirrored.barriers.append(lambda: nan_found(0))
    mirrored.parts.recover.side_effect = mirrored.recover
    mirrored.session.while_waiting.append(mirrored.parts.recover)
    mirrored.step()
    (failure,) = mirrored.session.sent(FailureReported)
    assert "step 1 was not repeated within" in failure.reason
    # The recovery may read the stash, and the update makes it stale.
    mirrored.assert_before("recover", "mirror.cancel_restart")
    mirrored.assert_before("mirror.cancel_restart", "update")


@pytest.mark.parametrize("earlier_steps", [0, 1])
def test_nan_without_a_barrier_ends_the_job(mirrored, monkeypatch, earlier_steps):
    monkeypatch.setattr(step_retry, "timeout_s", lambda *_: 0)
    mirrored.parts.collectives.wait_idle.return_value = False
    mirrored.step(earlier_steps)
    mirrored.weight.grad[0] = torch.inf
    with pytest.raises(Exited, match=str(EXIT_NAN)):
        mirrored.step()
    assert not mirrored.session.sent(StepRejected)[0].is_agreed


# ---- rehearsals ---------------------------------------------------------------------------------


def step_with_canceled_rehearsal(rank) -> StepRejected:
    rank.barriers.append(lambda: rehearsal_due(0))
    rank.session.while_waiting.append(lambda: rank.session.receive(CancelRehearsal(worker=1, step=1)))
    rank.step()
    (report,) = rank.session.sent(StepRejected)
    return report


def test_canceled_rehearsal_only_repeats_the_barrier(mirrored):
    stores = note_at_each_barrier(mirrored, lambda: mirrored.count("store.store"))
    assert step_with_canceled_rehearsal(mirrored).unrepeatable_reason is None
    assert stores == [1, 1]
    assert mirrored.count("mirror.before_barrier") == 1
    mirrored.parts.mirror.cancel_restart.assert_called_once_with(in_same_generation=True)


def test_rank_that_has_signaled_a_canceled_rehearsal_stores_its_snapshot_first(mirrored):
    mirrored.session.receive(SignalRehearsal(worker=1, generation=0, step=1))
    stores = note_at_each_barrier(mirrored, lambda: mirrored.count("store.store"))
    step_with_canceled_rehearsal(mirrored)
    assert stores == [0, 1]
    mirrored.assert_before("mirror.before_barrier", "collectives.barrier")
    assert mirrored.contributions()[1:] == [rehearsal_due(0), 0]


@pytest.mark.parametrize(
    ("attribute", "value", "reason"),
    [
        ("store.store.side_effect", OSError, "not protected at this step"),
        ("collectives.saves.any_running", True, "a checkpoint of its own"),
        ("mirror.before_restart.side_effect", MemoryError, "cannot be stashed"),
    ],
)
def test_rank_says_why_it_cannot_rehearse(mirrored, attribute, value, reason):
    mirrored.parts.configure_mock(**{attribute: value})
    assert reason in step_with_canceled_rehearsal(mirrored).unrepeatable_reason
