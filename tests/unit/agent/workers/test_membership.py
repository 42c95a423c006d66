"""Membership tracking: announcements, rank history and fencing."""

from __future__ import annotations

import json
from typing import Any

from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.core.actions import Announce, AssignGpus, Release, StandBy
from keepstep.core.types import Generation
from keepstep.wire.messages import Fenced


def announce(number: int, *ranks: int, **fields: Any) -> Announce:
    return Announce(generation=Generation(number=number, ranks=ranks, **fields), reason=f"reason {number}")


def test_removed_member_is_fenced() -> None:
    membership = AnnouncedMembership()
    membership.accept(announce(0, 0, 1))
    membership.accept(announce(1, 0, 2))
    assert membership.announcement_for(0) == membership.newest == membership.announcement_for(9)
    assert membership.announcement_for(1) == Fenced(
        reason="worker 1 is not a member of generation 1: reason 1"
    )
    assert membership.why_fenced(9) is None


def test_donor_is_not_fenced_until_it_retires() -> None:
    membership = AnnouncedMembership()
    membership.accept(announce(0, 0, 1))
    membership.accept(announce(1, 0, 5, donors={1: 1}, planned=True))
    assert membership.why_fenced(1) is None and membership.rank_of(1) == 1
    membership.accept(announce(2, 0, 5))
    assert membership.why_fenced(1) is not None


def test_claimed_generation_is_trusted_only_if_it_was_missed() -> None:
    membership = AnnouncedMembership()
    membership.accept(announce(0, 0, 1))
    assert membership.generation_of(0, 0, 0) == 0
    assert membership.generation_of(0, 1, 0) == membership.generation_of(0, 7, 0) == -1
    assert membership.generation_of(0, 7, 1) == -1, "generation 1 is not announced yet"
    membership.accept(announce(3, 8, 1))
    assert membership.generation_of(0, 8, 3) == 3
    assert membership.generation_of(0, 7, 1) == 1, "this node missed generation 1"
    assert membership.generation_of(0, 7, 3) == membership.generation_of(0, 7, 4) == -1


def test_only_current_and_former_workers_may_report_for_a_rank() -> None:
    membership = AnnouncedMembership()
    membership.accept(announce(0, 0, 1))
    membership.accept(announce(1, 0, 5))
    assert membership.may_report_for(5, 1) and membership.may_report_for(1, 1)
    assert (
        not membership.may_report_for(5, 0)
        and not membership.may_report_for(1, 0)
        and not membership.may_report_for(9, 0)
    )
    after = AnnouncedMembership()
    after.load(membership.to_state())
    assert after.may_report_for(9, 0), "saved state may lag behind the workers"


def test_older_announcement_is_ignored_and_a_repeated_one_is_accepted() -> None:
    membership = AnnouncedMembership()
    assert membership.accept(announce(4, 0, 1))
    assert not membership.accept(announce(3, 0, 2))
    assert membership.accept(announce(4, 0, 1))
    assert membership.generation == 4 and membership.why_fenced(1) is None


def test_rank_history_is_newest_first_and_reset_by_a_full_restart() -> None:
    membership = AnnouncedMembership()
    membership.accept(announce(0, 0, 1))
    membership.accept(announce(1, 0, 2))
    membership.accept(announce(2, 0, 3))
    assert membership.rank_history(1) == [3, 2, 1] and membership.ranks_run(0) == [0]
    membership.accept(announce(3, 4, 5, fresh=True))
    assert membership.rank_history(1) == [5] and membership.fresh_since == 3
    membership.accept(announce(3, 4, 5, fresh=True))
    assert membership.rank_history(1) == [5]


def test_late_worker_receives_all_missed_messages() -> None:
    membership = AnnouncedMembership()
    assert membership.missed_messages(2) == []
    membership.stand_by(StandBy(worker=2, rehearse_rank=1))
    membership.accept(announce(0, 0, 1))
    assert membership.missed_messages(2) == [StandBy(worker=2, rehearse_rank=1), membership.newest]
    membership.accept(announce(1, 0, 2))
    membership.release(2)
    assert membership.missed_messages(2) == [membership.newest, Release(workers=(2,))]


def test_state_round_trips_through_json() -> None:
    membership = AnnouncedMembership()
    membership.accept(announce(3, 0, 1, fresh=True))
    membership.stand_by(StandBy(worker=2, rehearse_rank=1))
    membership.accept(announce(4, 0, 2))
    membership.release(0)
    read = AnnouncedMembership()
    read.load(json.loads(json.dumps(membership.to_state())))
    assert membership.certain and not read.certain  # saved state may be out of date
    read.certain = True
    assert vars(read) == vars(membership)
    assert (read.why_fenced(1), read.rank_history(1), read.fresh_since) == (
        membership.why_fenced(1),
        [2, 1],
        3,
    )


def test_saved_state_does_not_grow_with_the_restarts_on_other_nodes() -> None:
    membership = AnnouncedMembership()
    sizes = []
    for number in range(40):
        membership.accept(announce(number, *range(1000 + 100 * number, 1100 + 100 * number)))
        sizes.append(len(json.dumps(membership.to_state())))
    assert sizes[-1] == sizes[12]
    read = AnnouncedMembership()
    read.load(json.loads(json.dumps(membership.to_state({1000}))))
    assert [worker for worker in range(6000) if read.why_fenced(worker)] == list(range(1000, 4900))
    assert read.rank_history(0) == membership.rank_history(0)


def test_restarted_agent_knows_the_former_nodes_of_a_rank() -> None:
    membership = AnnouncedMembership()
    for number, (host, backup, mirror) in enumerate(("abc", "def")):
        places = {"hosts": {0: host}, "keepers": {host: backup}, "mirrors": {0: mirror}}
        membership.accept(
            Announce(generation=Generation(number=number, ranks=(number,)), reason="", **places)
        )
    read = AnnouncedMembership()
    read.load(json.loads(json.dumps(membership.to_state())))
    assert read.locations.holders("record", 0) == set("abde")
    assert read.locations.holders("mirror", 0) == set("acdf")


def test_assigned_gpus_survive_a_restart_of_the_agent() -> None:
    earlier = AnnouncedMembership()
    earlier.gpus = AssignGpus(node="a", gpus=("@2", "5"), device_indexes=(2, 3))
    later = AnnouncedMembership()
    later.load(earlier.to_state())
    assert later.gpus == earlier.gpus
