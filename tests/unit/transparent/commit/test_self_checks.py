"""A problem at a commit point costs protection, and never the step."""

import dataclasses
from unittest import mock

import pytest

from keepstep.core.events import (
    RecoveryInexact,
    SelfCheckFailed,
)
from keepstep.core.failure_reports import RECORD_CHECK
from keepstep.core.worker.commit import RankCondition
from keepstep.transparent.commit.self_checks import COMMUNICATES_LATE, FIRST_COMMUNICATION
from keepstep.transparent.problems import REPLICA_CHECK, Problem
from keepstep.transparent.tensors import findings
from keepstep.transparent.tensors.optim import traits
from keepstep.worker.session.checks import SUCCESSES_TO_PASS

SOCKET = Problem("client", "it holds a socket", "Close it.")


def only_failure(rank) -> SelfCheckFailed:
    (failure,) = rank.session.sent(SelfCheckFailed)
    return failure


def steps_until_protected(rank) -> int:
    for steps in range(1, 20):
        rank.step()
        if not rank.session.checks.failing:
            return steps
    pytest.fail("the rank stays unprotected")


def test_step_without_a_restorable_capture_is_committed_unprotected(rank):
    rank.problems = (SOCKET,)
    rank.step()
    assert only_failure(rank) == SelfCheckFailed(worker=1, check=RECORD_CHECK, reason=str(SOCKET), step=0)
    assert rank.stored_digests() == []
    rank.parts.collectives.commit.assert_called_once()
    rank.parts.saver.committed.assert_called_once_with(None)


def test_protection_returns_at_once_but_only_every_five_steps(rank):
    waited = []
    for _ in range(2):
        rank.parts.collectives.problems.return_value = (SOCKET,)
        rank.step()
        rank.parts.collectives.problems.return_value = ()
        waited.append(steps_until_protected(rank))
    assert waited == [1, 4]


def test_snapshot_that_cannot_be_stored_is_offered_to_no_mirror_or_migration(rank):
    rank.parts.store.store.side_effect = OSError("no space")
    rank.step()
    assert only_failure(rank).reason == "its snapshot of step 1 cannot be stored: no space"
    assert rank.parts.mirror.before_barrier.call_args.kwargs == {"stored": False}
    rank.parts.migration.before_barrier.assert_called_once_with(restorable=False)


def test_exception_in_a_capture_ends_protection(rank):
    rank.parts.capture.side_effect = KeyError("frame")
    rank.step(2)
    assert "KeyError: 'frame'" in only_failure(rank).reason
    assert rank.commits.condition is RankCondition.COUNTING


@pytest.mark.parametrize("part", ["heap", "tensors.capture"])
def test_unverified_capture_withholds_the_census(rank, part):
    rank.parts.configure_mock(**{f"{part}.why_unverified.return_value": "it is only sampled"})
    rank.step()
    rank.parts.census.withhold.assert_called_once_with("it is only sampled")


def test_only_empty_updates_at_the_start_extend_the_setup(rank):
    for is_empty in (True, True, False, True, False):
        rank.parts.point.initializes_state.return_value = is_empty
        rank.step()
    assert rank.parts.routes.extend_setup.call_count == 2


# ---- the back-off -------------------------------------------------------------------------------


def fail_captures(rank, steps: int, *, peer_fails: bool = True) -> list[int]:
    rank.session.store.add("failing-ranks", int(peer_fails))
    rank.problems = (SOCKET,)
    rank.step(steps)
    return [call.args[1] for call in rank.parts.capture.call_args_list]


def test_captures_pause_if_they_keep_failing_on_all_ranks(rank):
    assert fail_captures(rank, 20) == [*range(11), 16, 17, 18]
    assert rank.commits.condition is RankCondition.PAUSED
    assert len(rank.contributions()) == 20
    for notice in (
        rank.parts.routes.skip,
        rank.parts.tensors.capture.skip_capture,
        rank.parts.values.discard,
    ):
        assert notice.call_count == 6


@pytest.mark.parametrize("needed_by", ["peer", "mirror", "checkpoints"])
def test_failing_captures_go_on_while_they_may_be_needed(rank, needed_by):
    rank.parts.mirror.assigned = needed_by == "mirror"
    if needed_by == "checkpoints":
        rank.session.link.welcome = dataclasses.replace(rank.session.link.welcome, checkpoints=mock.Mock())
    assert fail_captures(rank, 13, peer_fails=needed_by != "peer") == list(range(13))


def test_protection_returns_after_a_pause_only_once_the_peers_capture_again(rank):
    fail_captures(rank, 16)
    rank.problems = ()
    assert steps_until_protected(rank) == SUCCESSES_TO_PASS
    assert rank.commits.condition is RankCondition.COMMITTING
    assert rank.session.store.add("failing-ranks", 0) == 1


# ---- the copies of the tensors ------------------------------------------------------------------


@pytest.mark.parametrize(
    ("problem", "state"),
    [(findings.alone([]), "its parameters and optimizer state"), (findings.Unshared("ema", "", ""), "ema")],
)
def test_state_without_a_replica_is_protected_once_its_mirror_covers_it(rank, problem, state):
    rank.problems = (problem,)
    rank.parts.mirror.why_uncovered.return_value = "it is incomplete"
    rank.step()
    assert only_failure(rank).reason == f"no other rank holds {state}, and no mirror does: it is incomplete"
    assert len(rank.stored_digests()) == 1
    rank.parts.mirror.covered = True
    assert steps_until_protected(rank) == 1


def test_mirror_does_not_excuse_replicas_that_differ(rank):
    rank.problems = (findings.diverged("weight", 0),)
    rank.parts.mirror.covered = True
    rank.step()
    assert only_failure(rank).check == REPLICA_CHECK
    rank.problems = ()
    assert steps_until_protected(rank) == SUCCESSES_TO_PASS


def test_protection_begins_as_soon_as_the_replicas_are_known(rank):
    rank.problems = (findings.replicas_unknown("the store is slow"),)
    rank.parts.mirror.why_uncovered.return_value = "it has none yet"
    rank.step()
    assert "the store is slow" in only_failure(rank).reason
    rank.problems = ()
    assert steps_until_protected(rank) == 1


# ---- updates that communicate -------------------------------------------------------------------


def step_with_collective(rank, *, is_first_update: bool) -> None:
    rank.parts.tensors.capture.is_first_update = is_first_update
    rank.commits.before_update(rank.parts.point)
    rank.session.groups.collectives += 1
    rank.commits.after_update(rank.optimizer)


def test_first_update_that_communicates_costs_one_step_of_protection(rank):
    rank.step()
    step_with_collective(rank, is_first_update=True)
    assert traits.defers_update(rank.optimizer)
    assert only_failure(rank).reason == FIRST_COMMUNICATION
    assert steps_until_protected(rank) == 1


def test_recovery_right_after_an_update_that_communicates_is_inexact(rank):
    step_with_collective(rank, is_first_update=True)
    assert not rank.session.checks.failing
    rank.recover()
    rank.step()
    assert [event.reason for event in rank.session.sent(RecoveryInexact)] == [FIRST_COMMUNICATION]


def test_later_update_that_communicates_ends_protection(rank):
    step_with_collective(rank, is_first_update=False)
    assert COMMUNICATES_LATE in rank.session.checks.disabled_reason
