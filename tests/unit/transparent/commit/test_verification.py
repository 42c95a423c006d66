"""What a rank stores, checks and reports after a recovery."""

import pytest

from keepstep.core.actions import AcceptStep
from keepstep.core.causes import RecoveryFault
from keepstep.core.events import (
    RecoveryAssumed,
    RecoveryInexact,
    RestoreFailed,
    Resumed,
    StepDiffered,
)
from keepstep.core.repeated_step import SiteValue, StepComparison, StepValues
from keepstep.core.types import Course, Generation
from keepstep.core.worker.events import PlanAnnounced
from keepstep.transparent.commit import verification
from keepstep.transparent.commit.verification import MAX_ASSUMED
from keepstep.worker.session.recovery import step_trial
from tests.support.transparent_session import Exited
from tests.unit.transparent.commit.rank import record_at


def test_recovery_is_verified_once_before_the_next_capture(rank):
    rank.recover()
    rank.step()
    rank.assert_before("heap.scan_all", "capture")
    rank.step()
    assert (rank.count("heap.scan_all"), rank.count("capture")) == (1, 2)
    (resumed,) = rank.session.sent(Resumed, RecoveryInexact)
    assert (resumed.generation, resumed.step) == (1, 1)


def test_resumption_is_not_reported_while_another_failure_is_open(rank):
    rank.recover()
    rank.parts.update.side_effect = lambda: rank.session.groups.abort("the peer is lost")
    rank.step()
    assert rank.session.sent(Resumed) == []
    assert rank.progress.resumption_due


@pytest.mark.parametrize(
    ("check", "result"),
    [
        ("tensors.restore.verify_recovery", "ema differs"),
        ("census.scan", ["ema"]),
    ],
)
def test_difference_is_reported_before_the_resumption(rank, check, result):
    rank.parts.configure_mock(**{f"{check}.return_value": result})
    rank.recover()
    rank.step()
    inexact, _ = rank.session.sent(Resumed, RecoveryInexact)
    assert "ema" in inexact.reason


@pytest.mark.parametrize(
    ("check", "peer"), [("heap.scan_all", Course.RECEIVE), ("tensors.restore.missed_writes", Course.REBUILD)]
)
def test_missed_change_fails_the_recovery_before_the_step_is_stored(rank, check, peer):
    rank.parts.configure_mock(**{f"{check}.return_value": ["ema"]})
    rank.recover(peer=peer)
    rank.recover(peer=Course.KEEP)  # a later generation does not undo the restore
    with pytest.raises(Exited):
        rank.step()
    (failed,) = rank.session.sent(RestoreFailed, Resumed)
    assert "ema" in failed.reason and failed.has_trained and failed.fault is RecoveryFault.LOST_STATE
    assert not rank.stored_digests() and not rank.contributions() and not rank.count("mirror.before_barrier")


@pytest.mark.parametrize(
    ("check", "peer"), [("heap.scan_all", Course.KEEP), ("tensors.restore.missed_writes", Course.RECEIVE)]
)
def test_missed_change_is_harmless_unless_a_rank_was_restored_without_it(rank, check, peer):
    rank.parts.configure_mock(**{f"{check}.return_value": ["ema"]})
    rank.recover(peer=peer)
    rank.step()
    assert list(map(type, rank.session.sent(RestoreFailed, RecoveryInexact, Resumed))) == [Resumed]


@pytest.mark.parametrize("missed", [[], ["ema"]])
def test_migration_waits_for_a_snapshot_that_has_missed_no_change(rank, missed):
    rank.parts.heap.scan_all.return_value = missed
    plan = Generation(number=1, ranks=(0, 2), donors={1: 1}, planned=True)
    rank.session.dispatch(PlanAnnounced(generation=plan))
    rank.step()
    rank.parts.migration.before_barrier.assert_called_once_with(restorable=not missed)


def test_difference_after_the_last_step_is_reported(rank):
    rank.step()
    rank.parts.census.scan.return_value = ["ema"]
    rank.recover()
    rank.commits.finish()
    assert ["ema" in report.reason for report in rank.session.sent(RecoveryInexact)] == [True]


def repeat_with(rank, **comparison):
    rank.parts.values.comparison = StepComparison(**comparison)
    rank.parts.values.ended = StepValues(losses=[SiteValue(1, 0.5)])
    rank.recover()


@pytest.mark.parametrize(
    ("comparison", "gap"),
    [({"loss_difference": 0.1}, []), ({"batches_differ": True}, []), ({"loss_difference": 0.001}, ["ema"])],
)
def test_differing_step_is_neither_stored_nor_committed_until_it_is_accepted(rank, comparison, gap):
    def accept():
        assert not rank.stored_digests() and not rank.contributions()
        rank.session.receive(AcceptStep(worker=1, step=0))

    rank.parts.census.scan.return_value = gap
    repeat_with(rank, **comparison)
    rank.session.while_waiting.append(accept)
    rank.step()
    assert [report.step for report in rank.session.sent(StepDiffered)] == [0]
    assert rank.session.machine.step_count == 1 and not rank.session.while_waiting


def test_step_that_is_never_accepted_ends_the_worker(rank, monkeypatch):
    monkeypatch.setattr(step_trial.clock, "wait_for", lambda *_: False)
    repeat_with(rank, loss_difference=0.1)
    with pytest.raises(Exited):
        rank.step()
    assert not rank.contributions()


@pytest.mark.parametrize(("difference", "dropout"), [(0.001, None), (0.1, "the masks of lstm may differ")])
def test_rounding_or_another_dropout_mask_holds_no_step_back(rank, monkeypatch, difference, dropout):
    monkeypatch.setattr(verification.rnn_dropout, "why_unrestorable", lambda: dropout)
    repeat_with(rank, batches_differ=False, loss_difference=difference)
    rank.step()
    assert not rank.session.sent(StepDiffered) and rank.session.machine.step_count == 1


@pytest.mark.parametrize(
    ("earlier", "later"),
    [
        pytest.param("saver.with_identity", "store.store", id="a checkpoint of it names the script"),
        pytest.param("store.store", "store.mark_committed", id="only a stored record is committed"),
        pytest.param("store.mark_committed", "saver.committed", id="only a committed record is saved"),
        pytest.param("store.mark_committed", "mirror.after_update", id="a mirror needs the record"),
        pytest.param("store.mark_committed", "files.begin_segment", id="a second failure finds the record"),
        pytest.param("files.resume", "files.begin_segment", id="the lost rank's writes are not repeated"),
        pytest.param("routes.resume", "files.begin_segment", id="the next record continues the route"),
        pytest.param("drills.resume", "drills.begin_segment", id="drills continue the lost rank's history"),
        pytest.param("census.restored", "files.begin_segment", id="the restore is no change by the script"),
    ],
)
def test_replacement_stores_the_restored_record_before_its_segment(rank, earlier, later):
    rank.forget_calls()
    rank.commits.resume(record_at(7), rank.optimizer)
    rank.assert_before(earlier, later)
    assert rank.stored_digests() == [rank.session.machine.lineage.digest]


@pytest.mark.parametrize("follows_failure", [False, True])
def test_only_a_segment_after_a_failure_counts_as_repeated(rank, follows_failure):
    if follows_failure:
        rank.recover()
    rank.commits.resume(record_at(7), rank.optimizer)
    assert rank.parts.values.begin_segment.call_args.kwargs == {"is_repeated": follows_failure}


def test_unverified_restore_is_reported(rank):
    rank.parts.heap.assumptions.unverified = "a table is only sampled"
    rank.parts.inputs.differences.unverified = ["data.bin is unreadable"]
    rank.recover()
    rank.commits.resume(record_at(7), rank.optimizer)
    (assumed,) = rank.session.sent(RecoveryAssumed)
    assert assumed.unverified == "a table is only sampled; data.bin is unreadable"
    rank.parts.census.withhold.assert_called_once_with("a table is only sampled")


@pytest.mark.parametrize(("excess", "last"), [(0, f"name{MAX_ASSUMED - 1}"), (2, "2 more")])
def test_incident_names_a_limited_number_of_assumptions(rank, excess, last):
    names = [f"name{index}" for index in range(MAX_ASSUMED + excess)]
    rank.parts.heap.assumptions.constant = names
    rank.parts.inputs.differences.listed = names
    rank.recover()
    rank.commits.resume(record_at(7), rank.optimizer)
    (assumed,) = rank.session.sent(RecoveryAssumed)
    assert assumed.constant[-2].startswith(last)
    assert assumed.changed_inputs[-1].startswith(last)
