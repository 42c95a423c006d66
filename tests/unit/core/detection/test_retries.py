"""When a collective that all its members have entered is retried."""

from __future__ import annotations

from dataclasses import replace

import pytest

from keepstep.core.detection.desync import CallView, GroupView, RankView
from keepstep.core.detection.retries import BACKOFF_LASTS_S, CollectiveRetryPolicy


def view(rank, *, step=7, phase="STEP", usual_s=0.01, size=2, **fields):
    call = CallView(**{"sequence": 5, "operation": "allreduce", "bytes": 8, "open": True, **fields})
    group = GroupView(
        identity="g",
        label="0-1",
        size=size,
        group_rank=rank,
        entered=call.sequence,
        calls=(call,),
        usual_s=usual_s,
    )
    return RankView(rank=rank, worker=rank, step=step, phase=phase, groups=(group,))


def both(**fields):
    return [view(0, **fields), view(1, **fields)]


def assert_limit(policy, views, limit_s, now_s=0.0):
    assert policy.decide(views, limit_s - 1, now_s) is None
    assert f"(limit {limit_s} s)" in policy.decide(views, limit_s, now_s).reason


LIMITS_S = {
    "usually fast": (both(), 15),
    "usually slow": (both(usual_s=8.0), 80),
    "one member usually waits": ([view(0, usual_s=8.0), view(1)], 15),
    "one member has finished": ([view(0, open=False, usual_s=None), view(1)], 15),
    "the first": (both(usual_s=None), 60),
    "unusually large": (both(usual_s=None, bytes=4 * 10**9), 400),
    "commit barrier": (both(open=False, phase="GATE"), 15),
    "one has passed the barrier": ([view(0, open=False, phase="GATE"), view(1, step=8, sequence=6)], 15),
}
NEVER = {
    "a member is missing": [view(0), view(1, sequence=4, open=False)],
    "a member has no recorder": both(size=3),
    "a member has died": [view(0), replace(view(1), died=True)],
    "the calls differ": [view(0), view(1, operation="broadcast")],
    "the tags may differ": [view(0, operation="send", peer=1), view(1, operation="recv", peer=0)],
    "one is missing from the barrier": [view(0, open=False, phase="GATE"), view(1, open=False)],
}


@pytest.mark.parametrize("case", LIMITS_S)
def test_limit_follows_the_usual_time(case):
    assert_limit(CollectiveRetryPolicy(15.0), *LIMITS_S[case])


@pytest.mark.parametrize("case", NEVER)
def test_nothing_is_retried_unless_all_members_have_entered(case):
    assert CollectiveRetryPolicy(15.0).decide(NEVER[case], 1e6, 0.0) is None


def test_slow_collective_of_another_group_extends_the_limit():
    views = [
        replace(own, groups=(*own.groups, replace(own.groups[0], identity="h", usual_s=9.0)))
        for own in both()
    ]
    assert_limit(CollectiveRetryPolicy(15.0), views, 90)


def test_retries_back_off_for_an_hour():
    policy = CollectiveRetryPolicy(15.0)
    for step, limit_s in enumerate((15, 30, 60)):
        assert_limit(policy, both(step=step), limit_s)
        policy.note_retry(both(step=step), 0.0)
        assert policy.decide(both(step=step), 1e6, 0.0) is None
    assert_limit(policy, both(), 15, now_s=BACKOFF_LASTS_S)


def test_collective_counts_as_stuck_without_the_gil_only_if_it_is_open_on_all():
    policy = CollectiveRetryPolicy(15.0)
    assert "all_reduce #5" in policy.find_stuck(both(), 30.0)
    for views in (*NEVER.values(), [view(0, open=False), view(1)], both(usual_s=8.0)):
        assert policy.find_stuck(views, 30.0) is None
