"""Membership tracking: announcements, rank history and fencing."""

from __future__ import annotations

import json
from typing import Any

from keepstep.agent.workers.membership import Announcements
from keepstep.core.actions import Announce, Release, StandBy
from keepstep.core.types import Generation
from keepstep.wire.messages import Fenced


def announce(number: int, *ranks: int, **fields: Any) -> Announce:
    return Announce(generation=Generation(number=number, ranks=ranks, **fields), reason=f"reason {number}")


def test_removed_member_is_fenced() -> None:
    known = Announcements()
    known.accept(announce(0, 0, 1))
    known.accept(announce(1, 0, 2))
    assert known.news_for(0) == known.newest == known.news_for(9)
    assert known.news_for(1) == Fenced(reason="worker 1 is not a member of generation 1: reason 1")
    assert known.fenced(9) is None


def test_donor_is_not_fenced_until_it_retires() -> None:
    known = Announcements()
    known.accept(announce(0, 0, 1))
    known.accept(announce(1, 0, 5, donors={1: 1}, planned=True))
    assert known.fenced(1) is None and known.rank_of(1) == 1
    known.accept(announce(2, 0, 5))
    assert known.fenced(1) is not None


def test_claimed_generation_is_trusted_only_if_it_was_missed() -> None:
    known = Announcements()
    known.accept(announce(0, 0, 1))
    assert known.standing(0, 0, 0) == 0
    assert known.standing(0, 1, 0) == known.standing(0, 7, 0) == -1
    assert known.standing(0, 7, 1) == -1, "generation 1 is not announced yet"
    known.accept(announce(3, 8, 1))
    assert known.standing(0, 8, 3) == 3
    assert known.standing(0, 7, 1) == 1, "this node missed generation 1"
    assert known.standing(0, 7, 3) == known.standing(0, 7, 4) == -1


def test_only_current_and_former_workers_may_report_for_a_rank() -> None:
    known = Announcements()
    known.accept(announce(0, 0, 1))
    known.accept(announce(1, 0, 5))
    assert known.speaks_for(5, 1) and known.speaks_for(1, 1)
    assert not known.speaks_for(5, 0) and not known.speaks_for(1, 0) and not known.speaks_for(9, 0)
    after = Announcements()
    after.load(known.to_state())
    assert after.speaks_for(9, 0), "saved state may lag behind the workers"


def test_older_announcement_is_ignored_and_a_repeated_one_is_accepted() -> None:
    known = Announcements()
    assert known.accept(announce(4, 0, 1))
    assert not known.accept(announce(3, 0, 2))
    assert known.accept(announce(4, 0, 1))
    assert known.generation == 4 and known.fenced(1) is None


def test_rank_history_is_newest_first_and_reset_by_a_full_restart() -> None:
    known = Announcements()
    known.accept(announce(0, 0, 1))
    known.accept(announce(1, 0, 2))
    known.accept(announce(2, 0, 3))
    assert known.players(1) == [3, 2, 1] and known.ranks_played(0) == [0]
    known.accept(announce(3, 4, 5, fresh=True))
    assert known.players(1) == [5] and known.fresh_since == 3
    known.accept(announce(3, 4, 5, fresh=True))
    assert known.players(1) == [5]


def test_late_worker_receives_all_missed_messages() -> None:
    known = Announcements()
    assert known.greetings(2) == []
    known.stand_by(StandBy(worker=2, rehearse_rank=1))
    known.accept(announce(0, 0, 1))
    assert known.greetings(2) == [StandBy(worker=2, rehearse_rank=1), known.newest]
    known.accept(announce(1, 0, 2))
    known.release(2)
    assert known.greetings(2) == [known.newest, Release(workers=(2,))]


def test_state_round_trips_through_json() -> None:
    known = Announcements()
    known.accept(announce(3, 0, 1, fresh=True))
    known.stand_by(StandBy(worker=2, rehearse_rank=1))
    known.accept(announce(4, 0, 2))
    known.release(0)
    read = Announcements()
    read.load(json.loads(json.dumps(known.to_state())))
    assert known.certain and not read.certain  # saved state may be out of date
    read.certain = True
    assert vars(read) == vars(known)
    assert (read.fenced(1), read.players(1), read.fresh_since) == (known.fenced(1), [2, 1], 3)
