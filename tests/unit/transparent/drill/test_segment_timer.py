"""Only the script's own time makes a segment long, and a recording goes on until it has the segment."""

import gc
import os
from unittest.mock import MagicMock, Mock

import pytest

from keepstep.transparent.collectives.tap import Traffic
from keepstep.transparent.drill import case, segment_timer, source
from keepstep.transparent.drill.recording import CollectiveRecorder


class Rank:
    """A `DrillSource` on a clock that only the test advances."""

    def __init__(self, monkeypatch):
        self.now_s = 1000.0
        self.queued_s = 0
        clock = Mock(monotonic=lambda: self.now_s, monotonic_ns=lambda: int(self.now_s * 1e9))
        self.cpu_s = 0.0
        self.paused_s = 0.0
        clock.thread_time = lambda: self.cpu_s
        monkeypatch.setattr(segment_timer, "time", clock)
        monkeypatch.setattr(segment_timer, "clock", Mock(paused_s=lambda: self.paused_s))
        files = Mock(spec=os, pread=lambda *_: b"1 %d 1" % (self.queued_s * 10**9))
        monkeypatch.setattr(segment_timer, "os", files)
        monkeypatch.setattr(segment_timer.optimizers, "last_created_s", lambda: self.now_s - 0.1)
        self.waits = Mock(spent_ns=0, handed_ns=0)
        groups = Mock(waits=self.waits, collectives=0)
        self.session = Mock(generation_number=0, groups=groups, machine=Mock(step_count=0))
        collectives = Mock(saves=Mock(any_retained=False), issuer=Mock(take_traffic=Traffic))
        self.source = source.DrillSource(
            self.session, Mock(collectives=collectives, heap=Mock(adopted=())), 0
        )

    def timed(self, step, during=lambda: None):
        self.source.timer.begin()
        self.now_s += 10
        during()
        return self.source.timer.end(step, 0.0)

    def run(self, durations_s):
        for duration_s in durations_s:
            self.source.begin_segment()
            self.now_s += duration_s
            self.source.end_segment()
            self.source.committed(Mock(state=Mock(step=self.session.machine.step_count)))
            self.source.updated(covered=False)
            self.session.machine.step_count += 1


@pytest.fixture
def rank(monkeypatch):
    gc.disable()
    yield Rank(monkeypatch)
    gc.enable()


def test_the_first_segment_begins_with_the_optimizer(rank):
    assert rank.timed(0).own_s == pytest.approx(0.1)


def test_waits_for_ranks_and_for_a_core_are_not_own_time(rank):
    def wait():
        rank.waits.spent_ns += 2 * 10**9
        rank.waits.handed_ns = int((rank.now_s - 3) * 1e9)
        rank.queued_s += 4

    rank.timed(0)
    assert rank.timed(1, wait).own_s == pytest.approx(1)


def test_a_suspension_makes_no_long_segment(rank):
    def suspend():
        rank.paused_s += 9.5

    rank.timed(0)
    segment = rank.timed(1, suspend)
    assert (segment.step_s, segment.own_s, segment.is_typical) == (0.5, 0.5, False)
    assert rank.timed(2).is_typical


def test_a_computation_that_holds_the_gil_is_own_time(rank):
    def compute():
        rank.paused_s += 9.5
        rank.cpu_s += 10

    rank.timed(0)
    segment = rank.timed(1, compute)
    assert (segment.own_s, segment.is_typical) == (10, True)


def test_a_full_collection_is_not_own_time(rank, monkeypatch):
    totals = {"collections": 0}
    monkeypatch.setattr(segment_timer, "gc", Mock(get_stats=lambda: [totals]))
    rank.timed(0)
    assert rank.timed(1, lambda: totals.update(collections=1)).own_s < rank.timed(2).own_s


def test_a_segment_that_compiles_is_atypical(rank, monkeypatch):
    assert not rank.timed(
        0, lambda: monkeypatch.setattr(segment_timer, "count_compilations", lambda: -1)
    ).is_typical


def test_the_segments_of_a_recovery_are_not_timed(rank):
    rank.timed(0)
    rank.session.generation_number = 1
    assert [rank.timed(step) is None for step in (1, 2, 3)] == [True, True, False]


@pytest.fixture
def aimed(rank, monkeypatch):
    """A rank with rollouts in steps 4 and 9, for whose next one a drill waits."""
    rank.run([0.1, 0.1, 0.1, 0.1, 10] * 2)
    drills = rank.source
    (rollouts,) = drills._history.take_report(0).shares
    monkeypatch.setattr(source, "is_mirrored", lambda tensors: False)
    drills._server = Mock()
    drills._constants = Mock()
    drills._start_packing = Mock()
    drills._serve_tensors = Mock(return_value=source.DrillPlan(source.DrillScope.STEPS))
    drills._on_note(str(rollouts.kind), 0)
    return rank


def test_a_recording_lasts_from_the_predicted_step_until_after_a_late_rollout(aimed):
    aimed.run([0.1] * 7 + [10, 0.1])
    _, plan, first, last, *_ = aimed.source._start_packing.call_args.args
    assert (first.state.step, last.state.step) == (13, 18) and plan.segment_kinds
    aimed.source._serve_tensors.assert_called_once()


def test_a_recording_that_grows_too_large_before_the_rollout_is_dropped(aimed):
    aimed.run([0.1] * 4)
    recorder = aimed.source._tapped.tap
    assert isinstance(recorder, CollectiveRecorder)
    recorder.kept_bytes = 1
    aimed.run([0.1] * 3)
    assert recorder.failure == case.MISSED and not aimed.source._start_packing.called


def test_the_rollout_that_follows_that_of_the_warm_up_is_no_evidence(rank):
    rank.source._tapped = tapped = MagicMock(segment_kinds=set(), awaited_kind=None)
    tapped.drill.clock.spent_s = 0.0
    rank.run([10, 0.1, 0.1, 10])
    assert not tapped.segment_kinds
    rank.run([0.1, 0.1, 10])
    assert tapped.segment_kinds


def test_steps_before_a_late_rollout_do_not_count_as_a_stall(aimed):
    aimed.run([0.1] * 4)
    recorder = aimed.source._tapped.tap
    allowed_s = recorder.extra_s
    assert allowed_s > 0, "the rollout itself is no stall either"
    aimed.run([0.1] * 2)
    assert recorder.extra_s - allowed_s == pytest.approx(2 * recorder.usual.duration_s)


def test_a_recording_that_has_used_half_its_time_before_the_rollout_is_dropped(aimed):
    aimed.run([0.1] * 4)
    tapped = aimed.source._tapped
    tapped.drill.clock.add(source.drill_budget.STOP_AT_S / 2)
    aimed.run([0.1])
    assert tapped.tap.failure == case.MISSED


def test_a_recording_ends_with_its_generation(aimed):
    aimed.run([0.1] * 4)
    recorder = aimed.source._tapped.tap
    aimed.session.generation_number = 1
    aimed.run([0.1])
    assert recorder.failure == "the job was interrupted"
