"""Ledger replication and election: no two controllers commit different entries, whatever fails."""

from __future__ import annotations

import hashlib
import random
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import pytest

from keepstep.core.failover.election import FIRST_SEAT, Council, Deputy, Promise, best_deputies, majority
from keepstep.core.failover.messages import AppendEntries, AppendEntriesReply, RequestVote

NODES = ("a", "b", "c", "d", "e")


def test_two_of_three_voters_commit_an_entry() -> None:
    council = Council(seats=(FIRST_SEAT, "a", "b"), held={"a": 3})
    assert council.settled(3) and not council.settled(4)
    assert Council().settled(100), "a single voter is a majority"


def test_membership_changes_one_voter_at_a_time_and_keeps_a_quorum() -> None:
    council = Council()
    seen = []
    for wanted, able, gone in (
        *(("", "a", ""), ("ab", "abc", ""), ("ab", "abc", ""), ("ab", "abc", "")),
        *(
            ("bc", "bc", "a"),
            ("bc", "bc", ""),
            ("cd", "bcd", ""),
            ("cd", "bcd", ""),
            ("", "c", "d"),
            ("", "c", ""),
        ),
    ):
        if (seats := council.next_seats(wanted, able, gone)) is not None:
            council.seats = seats
        seen.append("".join(council.deputies))
    assert seen == ["", "a", "ab", "ab", "b", "bc", "bcd", "cd", "c", ""]
    heir = Council(seat="a", seats=(FIRST_SEAT, "a", "b"))
    assert heir.next_seats((), "b", ()) == ("a", "b"), "the responsive follower stays"
    stuck = Council(seats=(FIRST_SEAT, "a", "b"))
    assert stuck.next_seats((), (), "ab") is None, "no change without a responsive majority"


def test_at_most_half_of_the_followers_have_no_ranks() -> None:
    found = [
        ("", "xyz"),
        ("a", ""),
        ("a", "xyz"),
        ("ab", "xyz"),
        ("abc", ""),
        ("abc", "xyz"),
        ("abcde", "xyz"),
    ]
    assert ["".join(best_deputies(*one)) for one in found] == ["", "", "ax", "abxy", "ab", "abcx", "abcd"]


def order(*hashes: str, term: int = 1, after: int = 0, before: str = "", whole: bool = True) -> AppendEntries:
    seats = (FIRST_SEAT, "a", "b")
    return AppendEntries(
        ledger="l", term=term, seats=seats, after=after, before=before, hashes=hashes, whole=whole
    )


def test_follower_appends_matching_entries_and_reports_its_length() -> None:
    deputy = Deputy("a")
    assert deputy.keep(order("1", "2")) == AppendEntriesReply(ok=True, term=1, length=2, head="2")
    assert deputy.keep(order("4", after=3, before="3")) == AppendEntriesReply(
        ok=False, term=1, length=2, head="2"
    )
    assert deputy.keep(order("2'", "3'", after=1, before="1", term=2)).ok
    assert deputy.hashes == ["1", "2'", "3'"]
    assert deputy.keep(order("1", "2")) == AppendEntriesReply(ok=False, term=2, length=3, head="3'"), (
        "an old controller"
    )
    assert deputy.keep(order("2'", after=1, before="1", term=2)).ok
    assert deputy.hashes == ["1", "2'", "3'"], "a late request does not truncate"
    assert deputy.keep(order("2'", after=1, before="1", term=3)).ok
    assert deputy.hashes == ["1", "2'"], "the new controller has no third entry"


def test_different_ledger_resets_the_follower() -> None:
    deputy = Deputy("a", Promise(ledger="earlier", term=7, kept_term=7, seats=("a",)), ("x",))
    assert deputy.keep(order("1")).ok
    assert deputy.hashes == ["1"] and deputy.promise.term == 1


def test_vote_requires_a_complete_ledger_a_lost_controller_and_no_recent_vote() -> None:
    a, b = Deputy("a"), Deputy("b")
    a.keep(order("1"))
    b.keep(order("1", "2"))
    assert not b.votes_for(a.ballot(trial=True), alone=True, now_s=0), "it lacks an entry"
    trial = b.ballot(trial=True)
    assert not a.votes_for(trial, alone=False, now_s=0)
    assert a.votes_for(trial, alone=True, now_s=0)
    assert (a.promise.term, b.promise.term) == (1, 1), "a pre-vote changes no term"
    assert a.votes_for(b.ballot(trial=False), alone=True, now_s=0)
    other = Deputy("c", Promise(ledger="l", term=2, kept_term=1, seats=("a", "b", "c")), ("1", "2"))
    assert not a.votes_for(other.ballot(trial=False), alone=True, now_s=5), (
        "it has just voted for another candidate"
    )
    assert a.votes_for(other.ballot(trial=False), alone=True, now_s=60)
    assert not Deputy("d").votes_for(trial, alone=True, now_s=0), "it is not a voter"


def test_newer_term_wins_over_a_longer_ledger() -> None:
    older, newer = Deputy("a"), Deputy("b")
    older.keep(order("1", "2", "3"))
    newer.keep(order("1", "2'", term=2))
    assert older.votes_for(newer.ballot(trial=True), alone=True, now_s=0)
    assert not newer.votes_for(older.ballot(trial=True), alone=True, now_s=0)


def test_only_whole_ledgers_commit_and_a_newer_term_supersedes() -> None:
    council = Council(seats=(FIRST_SEAT, "a", "b"))
    deputy = Deputy("a")
    part = order("1", "2", whole=False)
    council.answered("a", part, deputy.keep(part))
    assert not council.settled(2)
    council.answered("a", order("1", "2"), deputy.keep(order("1", "2")))
    assert council.settled(2)
    deputy.keep(order("1", "2", term=2))
    council.answered("a", order("1", "2"), deputy.keep(order("1", "2")))
    assert council.superseded and not council.settled(2)


def test_single_follower_must_acknowledge_only_the_removal_of_the_other() -> None:
    council = Council()
    council.reseat((FIRST_SEAT, "a"), 3)
    assert council.settled(9), "it died before a second follower was added"
    council.reseat((FIRST_SEAT, "a", "b"), 10)
    assert not council.settled(10)
    council.held["a"] = 10
    council.reseat((FIRST_SEAT, "a"), 11)
    assert not council.settled(11), "a and b may have elected one of them"
    council.held["a"] = 11
    assert council.settled(20)


def test_late_request_does_not_restore_a_removed_voter() -> None:
    deputy = Deputy("a")
    deputy.keep(replace(order("1", "2"), seats=(FIRST_SEAT, "a")))
    deputy.keep(order("1"))
    assert deputy.promise.seats == (FIRST_SEAT, "a")


def test_follower_that_gave_up_its_seat_does_not_vote() -> None:
    deputy = Deputy("a")
    deputy.keep(order("1"))
    deputy.give_up_seat()
    other = Deputy("b", Promise(ledger="l", term=1, kept_term=1, seats=("a", "b")), ("1",))
    assert not deputy.seated and not deputy.votes_for(other.ballot(trial=True), alone=True, now_s=0)


# ---- randomized failures -------------------------------------------------------------------------


@dataclass
class Controller:
    """One controller, with its ledger as a chain of hashes."""

    council: Council
    ledger: list[str]
    alive: bool = True
    since: int = field(default=0)  # initial number of entries

    def write(self, content: str) -> None:
        before = self.ledger[-1] if self.ledger else ""
        self.ledger.append(hashlib.sha256(f"{before}{content}".encode()).hexdigest()[:12])

    def order(self, after: int, count: int) -> AppendEntries:
        hashes = tuple(self.ledger[after : after + count])
        return AppendEntries(
            ledger=self.ledger[0],
            term=self.council.term,
            seats=self.council.seats,
            after=after,
            before=self.ledger[after - 1] if after else "",
            hashes=hashes,
            whole=after + len(hashes) == len(self.ledger),
        )


class World:
    """Controllers and followers on a network that drops, delays, duplicates and reorders messages."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.deputies = {name: Deputy(name) for name in NODES}
        first = Controller(Council(), [])
        first.write("first")
        self.controllers = [first]
        self.orders: list[tuple[Controller, str, AppendEntries]] = []
        self.answers: list[tuple[Controller, str, AppendEntries, AppendEntriesReply]] = []
        self.relied_on: list[str] = []
        self.elections = 0

    def check(self) -> None:
        for one in self.controllers:
            if one.alive and one.council.settled(len(one.ledger)):
                common = min(len(one.ledger), len(self.relied_on))
                assert one.ledger[:common] == self.relied_on[:common], (
                    "two controllers committed different entries"
                )
                self.relied_on = max(self.relied_on, one.ledger, key=len).copy()

    def step(self) -> None:
        usual = (self.write, *3 * (self.send, self.deliver, self.hear), self.reseat)
        self.random.choice((*usual, self.write, *3 * (self.elect,), self.restart, self.kill))()
        self.check()

    def one(self) -> Controller | None:
        living = [one for one in self.controllers if one.alive]
        return self.random.choice(living) if living else None

    def write(self) -> None:
        one = self.one()
        if one is not None and (one.council.settled(len(one.ledger)) or self.random.random() < 0.5):
            one.write(f"{one.council.term} {self.random.random()}")

    def send(self) -> None:
        if (one := self.one()) is not None:
            after = self.random.choice((0, 0, len(one.ledger) - 1, self.random.randrange(len(one.ledger))))
            to = self.random.choice((*one.council.deputies, *one.council.deputies, *NODES))
            if to in self.deputies and to != one.council.seat:
                self.orders.append((one, to, one.order(after, self.random.choice((2, 1000, 1000)))))

    def among(self, waiting: Sequence[object]) -> int:
        """Pick a message to deliver, usually one of the newest."""
        oldest = max(0, len(waiting) - 4) if self.random.random() < 0.8 else 0
        return self.random.randrange(oldest, len(waiting))

    def deliver(self) -> None:
        if self.orders:
            at = self.among(self.orders)
            one, to, order = self.orders[at]
            if self.random.random() < 0.9:  # otherwise it is duplicated
                del self.orders[at]
            self.answers.append((one, to, order, self.deputies[to].keep(order)))

    def hear(self) -> None:
        if self.answers:
            one, deputy, order, kept = self.answers.pop(self.among(self.answers))
            one.council.answered(deputy, order, kept)
            one.alive = one.alive and not one.council.superseded

    def reseat(self) -> None:
        one = self.one()
        if one is None or not one.council.settled(len(one.ledger)) or len(one.ledger) == one.since:
            return
        nodes = [name for name in NODES if name != one.council.seat]
        able = self.random.sample(nodes, self.random.choice((0, 2, 3, *5 * (len(nodes),))))
        wanted = able[: self.random.choice((0, 2, 4, 4, 4))]
        gone = self.random.sample(nodes, self.random.random() < 0.2)
        seats = one.council.next_seats(wanted, able, gone)
        if seats is not None:
            one.write(f"seats {seats}")
            one.council.reseat(seats, len(one.ledger))

    def elect(self) -> None:
        candidate = self.deputies[self.random.choice(NODES)]
        if not candidate.seated or not self.wins(candidate, candidate.ballot(trial=True)):
            return
        seats, ledger = candidate.promise.seats, list(candidate.hashes)
        ballot = candidate.ballot(trial=False)
        if not self.wins(candidate, ballot):
            return
        assert ledger[: len(self.relied_on)] == self.relied_on, "the new controller lacks committed entries"
        self.elections += 1
        candidate.give_up_seat()
        council = Council(seat=candidate.name, term=ballot.term, seats=seats)
        self.controllers.append(Controller(council, ledger, since=len(ledger)))

    def wins(self, candidate: Deputy, ballot: RequestVote) -> bool:
        others = [self.deputies[seat] for seat in candidate.promise.seats if seat in self.deputies]
        votes = 1 + sum(
            other.votes_for(ballot, alone=True, now_s=self.random.choice((0, 1e9)))
            for other in others
            if other is not candidate and self.random.random() < 0.8
        )
        return votes >= majority(candidate.promise.seats)

    def restart(self) -> None:
        """Restart a follower, which keeps its persistent state, and a controller, which keeps only its
        ledger.
        """
        deputy = self.deputies[name := self.random.choice(NODES)]
        self.deputies[name] = Deputy(name, deputy.promise, deputy.hashes)
        one = self.random.choice(self.controllers)
        one.alive = not one.council.superseded
        one.council.held.clear()

    def kill(self) -> None:
        if self.random.random() < 0.2 and (one := self.one()) is not None:
            one.alive = False


def test_no_two_controllers_ever_commit_different_entries() -> None:
    elections = relied_on = 0
    for seed in range(400):
        world = World(seed)
        try:
            for _ in range(600):
                world.step()
        except AssertionError as error:
            pytest.fail(f"seed {seed}: {error}")
        elections += world.elections
        relied_on += len(world.relied_on)
    assert elections > 100 and relied_on > 4000, "too few elections or commits to be meaningful"
