"""The rules for an abort of NCCL: consents, damaged tensors and deadlines."""

from __future__ import annotations

import pytest

from keepstep.core.types import Generation
from keepstep.core.worker import nccl_abort
from keepstep.core.worker.takeover import Restart
from keepstep.exit_codes import EXIT_PEER_LOST, EXIT_RESTART_IN_PLACE


@pytest.mark.parametrize(
    ("is_direct", "in_barrier", "expected"),
    [(True, False, True), (True, True, False), (False, False, False), (False, True, False)],
)
def test_only_open_direct_collectives_expose_a_script(is_direct, in_barrier, expected) -> None:
    assert (
        nccl_abort.is_script_exposed(has_bypassed_log=is_direct, has_entered_barrier=in_barrier) is expected
    )


def test_only_an_exposed_rank_waits_for_a_request() -> None:
    assert nccl_abort.consents_without_request(is_exposed=False)
    assert not nccl_abort.consents_without_request(is_exposed=True)


@pytest.mark.parametrize(
    ("generation", "needed"),
    [
        pytest.param(Generation(number=1, ranks=(0, 1, 2)), 3, id="the same workers"),
        pytest.param(Generation(number=1, ranks=(0, 3, 2)), 2, id="a replacement"),
        pytest.param(Generation(number=1, ranks=(0, 3, 2), donors={1: 1}), 3, id="a donor"),
    ],
)
def test_every_remaining_rank_of_the_old_generation_must_consent(generation, needed) -> None:
    old = Generation(number=0, ranks=(0, 1, 2))
    assert not nccl_abort.have_all_consented(needed - 1, generation, old)
    assert nccl_abort.have_all_consented(needed, generation, old)


@pytest.mark.parametrize("expects_abort", [False, True])
def test_checksums_decide_whether_tensors_are_damaged(expects_abort) -> None:
    assert nccl_abort.why_damaged(matches_checksums=True, expects_abort=expects_abort) is None
    assert "no longer have" in nccl_abort.why_damaged(matches_checksums=False, expects_abort=expects_abort)


def test_tensors_without_checksums_count_only_until_an_abort() -> None:
    assert nccl_abort.why_damaged(matches_checksums=None, expects_abort=False) is None
    assert "no checksums" in nccl_abort.why_damaged(matches_checksums=None, expects_abort=True)


def test_source_confirms_a_copy_of_intact_tensors() -> None:
    assert nccl_abort.after_copy(is_offer_valid=True, damage_reason=lambda: None) is None


def test_source_with_damaged_tensors_restarts_without_a_stash() -> None:
    action = nccl_abort.after_copy(is_offer_valid=True, damage_reason=lambda: "they differ")
    assert action == Restart("it cannot serve its state: they differ", keep_state=None)


def test_overwritten_offer_is_repeated_without_reading_the_tensors() -> None:
    action = nccl_abort.after_copy(is_offer_valid=False, damage_reason=lambda: pytest.fail("they were read"))
    assert action == nccl_abort.OfferAgain()


@pytest.mark.parametrize(
    ("rule", "reason"),
    [
        (nccl_abort.while_awaiting_consents, "ready for an abort of NCCL within 30 s"),
        (nccl_abort.after_early_abort, "still blocked 30 s after"),
    ],
)
def test_blocked_rank_restarts_without_a_stash_only_after_the_limit(rule, reason) -> None:
    assert rule(blocked_s=30.0, limit_s=30.0) is None
    restart = rule(blocked_s=30.1, limit_s=30.0)
    assert reason in restart.reason
    assert restart.keep_state is None


@pytest.mark.parametrize(
    ("changes", "status", "reason"),
    [
        ({}, EXIT_RESTART_IN_PLACE, "launch is blocked"),
        ({"is_step_aborted": False}, EXIT_PEER_LOST, "launch is blocked"),
        ({"is_observing": True}, EXIT_PEER_LOST, "launch is blocked"),
        ({"is_released": True}, EXIT_PEER_LOST, "launch is blocked"),
        ({"is_launching": False}, EXIT_PEER_LOST, "took more than 30 s"),
    ],
)
def test_failed_abort_restarts_in_place_only_for_a_blocked_launch_in_a_recovery(
    changes, status, reason
) -> None:
    facts = {"is_launching": True, "is_step_aborted": True, "is_observing": False, "is_released": False}
    action = nccl_abort.after_failed_abort(limit_s=30.0, **(facts | changes))
    assert action.exit_status == status
    assert reason in action.reason
