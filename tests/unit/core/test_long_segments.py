"""A rank reports the long step segments that recur, and predicts the next one."""

import random

import pytest

from keepstep.core.long_segments import (
    FOREIGN_KIND,
    RELEASED_SHARE,
    REQUIRED_SHARE,
    SegmentHistory,
    TimedSegment,
    are_alike,
)


class Rank:
    def __init__(self, first_s=0.1, **first):
        self.history = SegmentHistory()
        self.step = 0
        self.reports = []
        self.run([first_s], **first)

    def run(self, durations_s, **fields):
        """Add segments, and return the kind of the last."""
        for duration_s in durations_s:
            times = dict.fromkeys(("step_s", "duration_s", "own_s"), duration_s)
            kind = self.history.add(TimedSegment(step=self.step, **times | fields))
            if self.step and (report := self.history.take_report(0)):
                self.reports.append(report)
            self.step += 1
        return kind

    @property
    def share(self):
        return sum(found.share for report in self.reports[-1:] for found in report.shares)


def period(steps, long_s=10.0, usual_s=0.1):
    return [usual_s] * (steps - 1) + [long_s]


@pytest.mark.parametrize("steps", [2, 3, 64, 320])
def test_rollouts_are_reported_and_predicted(steps):
    rank = Rank()
    kind = rank.run(period(steps) * 2)
    assert rank.share > REQUIRED_SHARE
    assert rank.history.expected_steps(kind, 0).start == 3 * steps


def test_the_rollout_before_the_first_step_counts():
    rank = Rank(first_s=10.0)
    rank.run([0.1] * 63)
    assert rank.reports[-1].first_segment_s == 10.0
    kind = rank.run([10.0])
    assert rank.share > REQUIRED_SHARE and rank.history.expected_steps(kind, 0).start == 128


@pytest.mark.parametrize("steps", [10, 200, 300, 390])
def test_a_job_with_rollouts_never_looks_like_one_without(steps):
    rank = Rank(first_s=10.0)
    rank.run(period(steps))
    assert rank.share > REQUIRED_SHARE
    assert all(report.first_segment_s for report in rank.reports[:-1])


def test_a_slow_first_step_that_does_not_recur_is_dismissed():
    rank = Rank(first_s=10.0)
    rank.run([0.1] * 620)
    assert [report.first_segment_s for report in rank.reports] == [10.0, 0.0]


@pytest.mark.parametrize(
    "durations_s",
    [
        pytest.param(period(5, 0.04, 0.002) * 500, id="jitter of millisecond steps"),
        pytest.param(period(5, 0.3, 0.002) * 4, id="delays in a young job"),
        pytest.param(period(9, 600.0) + [0.1] * 99, id="one outage"),
        pytest.param([0.1] * 99 + [5.0] * 99, id="a slower phase"),
        pytest.param([1.0, 1.8, 1.2] * 99, id="batches of several lengths"),
        pytest.param(period(200, 2.0) * 9, id="short evaluations"),
    ],
)
def test_other_delays_are_not_reported(durations_s):
    rank = Rank()
    rank.run(durations_s)
    assert not rank.reports


@pytest.mark.parametrize("cause", [{"is_typical": False}, {"own_s": 0.1}], ids=["compilation", "waiting"])
def test_a_segment_that_is_long_for_another_cause_is_not_reported(cause):
    rank = Rank(first_s=60.0, **cause)
    for _ in range(5):
        rank.run([0.1] * 9)
        rank.run([60.0], **cause)
    assert not rank.reports


def test_irregular_intervals_are_tried_from_the_shortest_and_then_by_frequency():
    rank = Rank()
    for steps in (10, 40, 8, 40, 24, 40, 24):
        kind = rank.run(period(steps))
    starts = [rank.history.expected_steps(kind, misses).start - (rank.step - 1) for misses in range(3)]
    assert starts == [8, 40, 24]


@pytest.mark.parametrize(("duration_s", "collectives"), [(10.0, 5), (50.0, 0)])
def test_an_evaluation_is_told_from_a_rollout(duration_s, collectives):
    rank = Rank()
    for _ in range(3):
        rollout = rank.run(period(10))
        rank.run([0.1] * 4)
        evaluation = rank.run([duration_s], collectives=collectives)
    assert not are_alike(rollout, evaluation)
    assert [rank.history.expected_steps(kind, 0).start for kind in (rollout, evaluation)] == [55, 60]


def test_long_segments_that_have_ceased_are_withdrawn():
    rank = Rank()
    kind = rank.run(period(10) * 2)
    rank.run([0.1] * 3000)
    assert rank.share <= RELEASED_SHARE and rank.history.expected_steps(kind, 0) is None


def test_rollouts_that_begin_after_hours_are_reported():
    rank = Rank()
    rank.run([10.0] * 3000 + period(10, 200.0, 10.0) * 6)
    assert rank.share > REQUIRED_SHARE


def test_a_replacement_continues_the_history():
    rank = Rank()
    kind = rank.run(period(10) * 2)
    history = SegmentHistory.decode(rank.history.encode())
    assert history.take_report(0).shares[0].share == pytest.approx(rank.share)
    assert history.expected_steps(kind, 0).start == 30


def test_a_replacement_without_a_history_supersedes_the_last_report():
    assert SegmentHistory.decode("").take_report(0).shares == ()


def test_a_long_job_keeps_little_and_seldom_reports():
    rank = Rank()
    draws = random.Random(0)
    for _ in range(2000):
        rank.run(period(draws.randint(3, 6), draws.uniform(3, 9), 0.04))
    assert len(rank.history.encode()) < 500 and len(rank.reports) < 200


def test_short_segments_that_call_a_c_library_are_reported_and_predicted():
    rank = Rank(has_foreign_calls=True)
    rank.run([0.1] * 63)
    assert not rank.share
    assert rank.run([0.1], has_foreign_calls=True) == FOREIGN_KIND
    assert rank.share > REQUIRED_SHARE and rank.history.expected_steps(FOREIGN_KIND, 0).start == 128


@pytest.mark.parametrize("calling_steps", [{0}, {100}, range(300), range(100, 300)])
def test_foreign_calls_in_one_step_or_in_every_step_need_no_further_drill(calling_steps):
    rank = Rank(has_foreign_calls=0 in calling_steps)
    for step in range(1, 300):
        rank.run([0.1], has_foreign_calls=step in calling_steps)
    assert not rank.reports


def test_rollout_that_doubles_a_step_is_long_although_snapshots_take_most_of_the_others():
    rank = Rank()
    for _ in range(10):
        rank.run([0.1] * 2, step_s=1.0)
        rank.run([1.6], step_s=2.5)
    assert rank.share > REQUIRED_SHARE
