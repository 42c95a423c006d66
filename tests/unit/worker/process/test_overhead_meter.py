"""A rank's measurement of Keepstep's time in its steps."""

import contextlib
from types import SimpleNamespace

import pytest

from keepstep.wire.memory.shared_memory import OverheadCause
from keepstep.worker.process import overhead


class Rank:
    """A meter with a clock that the test advances."""

    def __init__(self):
        self.now_ns = 0
        self.counted = []
        self._meter = overhead.OverheadMeter()
        self.count_collective = self._meter.count_collective
        self.snapshot, self.mirror, _, _, self.uncounted = (
            overhead.TimedSection(self._meter, cause) for cause in (*OverheadCause, None)
        )

    def end_step(self, generation=0):
        segment = SimpleNamespace(count_overhead=lambda _, by_cause_ns: self.counted.append(by_cause_ns))
        self._meter.end_step(segment, 1, generation)


@pytest.fixture
def rank(monkeypatch):
    rank = Rank()
    monkeypatch.setattr(overhead, "_now", lambda: rank.now_ns)
    for _ in range(overhead.RECOVERY_STEPS):
        rank.end_step()
    return rank


def test_innermost_section_gets_the_time(rank):
    with rank.snapshot, rank.snapshot:
        rank.now_ns += 1
        with contextlib.suppress(OSError), rank.mirror:
            rank.now_ns += 10
            raise OSError
        with rank.uncounted:
            rank.now_ns += 100
        rank.now_ns += 2
    rank.now_ns += 1000
    rank.end_step()
    assert rank.counted == [[3, 10, 0, 0]]


def test_steps_of_a_recovery_are_left_out(rank):
    for spent_ns, generation in [(1, 0), (500, 1), (500, 1), (2, 1)]:
        with rank.snapshot:
            rank.now_ns += spent_ns
        rank.count_collective(3 * spent_ns)
        rank.end_step(generation)
    assert rank.counted == [[1, 0, 0, 3], [2, 0, 0, 6]]
