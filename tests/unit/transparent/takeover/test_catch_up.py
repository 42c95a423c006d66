"""When the rounds of a migration's target end."""

import math
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from keepstep.transparent.takeover import catch_up


class Rank:
    """A rank whose loader is busy for a share of the time, and a target that reads at the same pace."""

    def __init__(self, monkeypatch, *, position_s, busy_share=0.1):
        self.now_s = 0.0
        self.rounds_s = []
        self.files = set()
        self.warm_up = Mock(**{"obstacles.return_value": []})
        self.on_read = lambda: None
        self._position_s = position_s
        self._busy_share = busy_share
        monkeypatch.setattr(catch_up, "clock", SimpleNamespace(running_s=lambda: self.now_s))
        monkeypatch.setattr(catch_up.loaders, "read_ahead_of_switch", self._read)
        monkeypatch.setattr(catch_up.sandbox, "files_lost_by_leaving", lambda: set(self.files))
        self.rounds = catch_up.DataCatchUp(Mock(), None, self.warm_up, self._record(), self._record)

    def _record(self):
        return SimpleNamespace(
            state=None, buffers=(), rereading_s=self._position_s + self._busy_share * self.now_s
        )

    def _read(self, is_needed):
        self.rounds_s.append(self._record().rereading_s - sum(self.rounds_s))
        self.now_s += self.rounds_s[-1]
        return self.on_read()

    def run_while(self, condition):
        while condition():
            self.now_s = max(self.now_s, self.rounds.due_s)
            self.rounds.advance()

    def get_ready(self):
        self.run_while(lambda: self.rounds.is_behind)


@pytest.mark.parametrize("position_s", [10, 1000, 100_000])
def test_rest_for_the_pause_does_not_grow_with_the_position(monkeypatch, position_s):
    rank = Rank(monkeypatch, position_s=position_s, busy_share=0.5)
    rank.get_ready()
    assert rank.rounds_s[-1] < 1 and not rank.rounds.failure


def test_short_rereading_needs_no_round(monkeypatch):
    rank = Rank(monkeypatch, position_s=0.5, busy_share=0)
    assert not rank.rounds.is_behind
    rank.run_while(lambda: rank.now_s < 100)
    rank.warm_up.restore_in_place.assert_not_called()


def test_target_that_reads_no_faster_than_the_rank_says_so(monkeypatch):
    rank = Rank(monkeypatch, position_s=600, busy_share=1)
    rank.get_ready()
    assert len(rank.rounds_s) == 2 and "10 min behind" in rank.rounds.failure


def test_target_that_stays_a_few_seconds_behind_reports_no_failure(monkeypatch):
    rank = Rank(monkeypatch, position_s=10, busy_share=1)
    rank.get_ready()
    assert rank.rounds_s == [10, 10] and not rank.rounds.failure


def test_target_that_waits_for_others_keeps_up_in_few_rounds(monkeypatch):
    rank = Rank(monkeypatch, position_s=100)
    rank.run_while(lambda: rank.now_s < 3600)
    assert len(rank.rounds_s) < 60 and rank.rounds_s[-1] < 15


def test_snapshots_of_another_commit_point_do_not_hold_the_migration_up(monkeypatch):
    rank = Rank(monkeypatch, position_s=100)
    rank.warm_up.obstacles.return_value = ["the script is at another call of optimizer.step()"]
    rank.get_ready()
    assert not rank.rounds_s and rank.now_s < 15


def test_reading_that_creates_files_is_left_to_the_pause(monkeypatch):
    rank = Rank(monkeypatch, position_s=100)
    rank.files.add("/job/of-the-setup")
    rank.on_read = lambda: rank.files.add("/local/shard-7")
    rank.get_ready()
    assert "/local/shard-7" in rank.rounds.failure and rank.rounds.due_s == math.inf
