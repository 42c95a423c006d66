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

ATTEMPT = ["store.store", "mirror.before_barrier", "collectives.barrier"]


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
    rank.step()
    expected = ["capture", *ATTEMPT, "tensors.restore.verify_recovery", *ATTEMPT, "collectives.commit"]
    assert rank.calls(*expected) == expected
    first, second = rank.stored_digests()
    assert first != second == rank.session.machine.lineage.digest


def test_failed_barrier_counts_if_the_peer_has_passed_it(rank):
    rank.barriers.append(lambda: None)
    rank.session.while_waiting.append(lambda: rank.recover(peer_has_passed=True))
    rank.step()
    assert rank.calls(*ATTEMPT, "collectives.commit") == [*ATTEMPT, "collectives.commit"]
    assert rank.stored_digests() == [rank.session.machine.lineage.digest]


def test_barrier_does_not_count_once_a_recovery_has_begun(rank):
    rank.barriers.append(lambda: rank.session.groups.abort("a timeout") or 0)
    rank.session.while_waiting.append(rank.recover)
    rank.step()
    assert rank.calls(*ATTEMPT) == ATTEMPT * 2


def test_snapshot_is_stored_again_after_a_recovery_just_before_the_barrier(rank):
    rank.parts.backup.wait_for_backup.side_effect = lambda: rank.session.generation_number or rank.recover()
    rank.step()
    assert rank.calls("store.store", "collectives.barrier") == [
        "store.store",
        "store.store",
        "collectives.barrier",
    ]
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
    rank.calls()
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
    assert mirrored.calls("store.store", "collectives.commit", "update") == []
    assert mirrored.parts.mirror.before_barrier.call_args.kwargs == {"stored": False}
    assert mirrored.session.machine.attempt is None


@pytest.mark.parametrize("is_kept", [False, True])
def test_nan_of_a_peer_is_reported_with_the_result_of_a_stash(mirrored, is_kept):
    mirrored.parts.mirror.is_state_kept.return_value = is_kept
    mirrored.barriers.append(lambda: nan_found(0))
    report = step_until_killed(mirrored)
    assert (report.step, report.has_nan, report.is_stored) == (1, False, is_kept)
    expected = ["mirror.before_restart", "mirror.is_state_kept"]
    assert mirrored.calls(*expected, "update") == expected


def test_nan_in_the_first_step_has_nothing_to_stash(make_rank):
    rank = make_rank(on_nan="retry")
    rank.weight.grad[0] = torch.nan
    assert not step_until_killed(rank).is_stored
    assert rank.calls("mirror.before_restart") == []


def test_rank_that_is_not_restarted_in_time_resumes_its_mirror_after_a_recovery(mirrored, monkeypatch):
    monkeypatch.setattr(clock, "wait_for", lambda *_: False)
    mirrored.barriers.append(lambda: nan_found(0))
    mirrored.parts.recover.side_effect = mirrored.recover
    mirrored.session.while_waiting.append(mirrored.parts.recover)
    mirrored.step()
    (failure,) = mirrored.session.sent(FailureReported)
    assert "step 1 was not repeated within" in failure.reason
    expected = ["recover", "mirror.cancel_restart", "update"]
    assert mirrored.calls(*expected) == expected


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
    assert step_with_canceled_rehearsal(mirrored).unrepeatable_reason is None
    assert mirrored.calls(*ATTEMPT) == [*ATTEMPT, "collectives.barrier"]
    mirrored.parts.mirror.cancel_restart.assert_called_once_with(in_same_generation=True)


def test_rank_that_has_signaled_a_canceled_rehearsal_stores_its_snapshot_first(mirrored):
    mirrored.session.receive(SignalRehearsal(worker=1, generation=0, step=1))
    step_with_canceled_rehearsal(mirrored)
    assert mirrored.calls(*ATTEMPT) == ["mirror.before_barrier", "collectives.barrier", *ATTEMPT]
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
