"""What a rank stores, checks and reports after a recovery."""

import dataclasses

import pytest

from keepstep.core.events import (
    RecoveryAssumed,
    RecoveryInexact,
    Resumed,
)
from keepstep.core.types import Course
from keepstep.transparent.commit.verification import MAX_ASSUMED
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
        ("heap.scan_all", ["ema"]),
        ("census.scan", ["ema"]),
    ],
)
def test_difference_is_reported_before_the_resumption(rank, check, result):
    rank.parts.configure_mock(**{f"{check}.return_value": result})
    rank.recover()
    rank.step()
    inexact, _ = rank.session.sent(Resumed, RecoveryInexact)
    assert "ema" in inexact.reason


@pytest.mark.parametrize(("action", "reports"), [(Course.RECEIVE, 0), (Course.REBUILD, 1)])
def test_missed_write_matters_only_if_a_rank_was_rebuilt(rank, action, reports):
    rank.parts.tensors.restore.missed_writes.return_value = ["ema"]
    rank.recover()
    machine = rank.session.machine
    machine.recovery_plan = dataclasses.replace(machine.recovery_plan, courses={0: action, 1: Course.KEEP})
    rank.step()
    assert len(rank.session.sent(RecoveryInexact)) == reports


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
