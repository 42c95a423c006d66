"""When a node's collectives count as finished or standing still."""

import pytest

from keepstep.core.worker.standstill import (
    IDLE_QUIET_S,
    LONG_QUIET_S,
    QUIET_S,
    CollectiveActivity,
    is_still,
    quiet_period_s,
)

NOW_S = 100.0


def activity(*, changed_ago_s, sampled_ago_s=0.0, quiet_s=QUIET_S):
    return CollectiveActivity(
        sampled_s=NOW_S - sampled_ago_s, changed_s=NOW_S - changed_ago_s, quiet_s=quiet_s
    )


def still(*activities, paused_ago_s=10.0):
    return is_still(activities, paused_s=NOW_S - paused_ago_s, now_s=NOW_S)


@pytest.mark.parametrize(
    ("is_in_collective", "has_other_work", "has_graphs", "expected_s"),
    [
        (False, False, False, IDLE_QUIET_S),
        (False, False, True, IDLE_QUIET_S),
        (True, False, False, QUIET_S),
        (True, True, False, QUIET_S),
        (False, True, False, LONG_QUIET_S),
        (True, True, True, LONG_QUIET_S),
    ],
)
def test_hidden_progress_needs_the_long_quiet_period(
    is_in_collective, has_other_work, has_graphs, expected_s
):
    found_s = quiet_period_s(
        is_in_collective=is_in_collective, has_other_work=has_other_work, has_graphs=has_graphs
    )
    assert found_s == expected_s


def test_collective_stands_still_only_after_its_quiet_period():
    assert not still(activity(changed_ago_s=0.9 * QUIET_S))
    assert still(activity(changed_ago_s=QUIET_S))


def test_change_on_an_idle_gpu_restarts_the_period_of_the_others():
    idle = activity(changed_ago_s=0.5 * QUIET_S, quiet_s=IDLE_QUIET_S)
    assert still(idle)
    assert not still(idle, activity(changed_ago_s=60.0))


def test_time_after_the_last_sample_does_not_count():
    assert not still(activity(changed_ago_s=1.5 * QUIET_S, sampled_ago_s=QUIET_S))


def test_sample_from_before_the_pause_does_not_count():
    assert not still(activity(changed_ago_s=60.0, sampled_ago_s=0.2), paused_ago_s=0.1)


def test_worker_without_an_answer_is_awaited_for_the_long_period():
    def with_peer(silent_s):
        peer = activity(changed_ago_s=silent_s, sampled_ago_s=silent_s, quiet_s=LONG_QUIET_S)
        return still(peer, activity(changed_ago_s=60.0), paused_ago_s=0.1)

    assert not with_peer(0.9 * LONG_QUIET_S)
    assert with_peer(LONG_QUIET_S)
