"""Ledger replication and election: no two controllers commit different entries, whatever fails."""

from __future__ import annotations

import hashlib
import random
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import pytest

from keepstep.core.failover.election import (
    FIRST_VOTER,
    Follower,
    FollowerState,
    Quorum,
    choose_followers,
    majority,
)
from keepstep.core.failover.messages import AppendEntries, AppendEntriesReply, RequestVote

NODES = ("a", "b", "c", "d", "e")


def test_two_of_three_voters_commit_an_entry() -> None:
    quorum = Quorum(seats=(FIRST_VOTER, "a", "b"), held={"a": 3})
    assert quorum.settled(3) and not quorum.settled(4)
    assert Quorum().settled(100), "a single voter is a majority"


def test_membership_changes_one_voter_at_a_time_and_keeps_a_quorum() -> None:
    quorum = Quorum()
    seen = []
    for wanted, responsive, gone in (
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
        if (seats := quorum.next_voters(wanted, responsive, gone)) is not None:
            quorum.seats = seats
        seen.append("".join(quorum.followers))
    assert seen == ["", "a", "ab", "ab", "b", "bc", "bcd", "cd", "c", ""]
    successor = Quorum(seat="a", seats=(FIRST_VOTER, "a", "b"))
    assert successor.next_voters((), "b", ()) == ("a", "b"), "the responsive follower stays"
    stuck = Quorum(seats=(FIRST_VOTER, "a", "b"))
    assert stuck.next_voters((), (), "ab") is None, "no change without a responsive majority"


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
    assert ["".join(choose_followers(*one)) for one in found] == ["", "", "ax", "abxy", "ab", "abcx", "abcd"]


def request(
    *hashes: str, term: int = 1, after: int = 0, before: str = "", whole: bool = True
) -> AppendEntries:
    seats = (FIRST_VOTER, "a", "b")
    return AppendEntries(
        ledger="l", term=term, seats=seats, after=after, before=before, hashes=hashes, whole=whole
    )


def test_follower_appends_matching_entries_and_reports_its_length() -> None:
    follower = Follower("a")
    assert follower.keep(request("1", "2")) == AppendEntriesReply(ok=True, term=1, length=2, head="2")
    assert follower.keep(request("4", after=3, before="3")) == AppendEntriesReply(
        ok=False, term=1, length=2, head="2"
    )
    assert follower.keep(request("2'", "3'", after=1, before="1", term=2)).ok
    assert follower.hashes == ["1", "2'", "3'"]
    assert follower.keep(request("1", "2")) == AppendEntriesReply(ok=False, term=2, length=3, head="3'"), (
        "an old controller"
    )
    assert follower.keep(request("2'", after=1, before="1", term=2)).ok
    assert follower.hashes == ["1", "2'", "3'"], "a late request does not truncate"
    assert follower.keep(request("2'", after=1, before="1", term=3)).ok
    assert follower.hashes == ["1", "2'"], "the new controller has no third entry"


def test_different_ledger_resets_the_follower() -> None:
    follower = Follower("a", FollowerState(ledger="earlier", term=7, kept_term=7, seats=("a",)), ("x",))
    assert follower.keep(request("1")).ok
    assert follower.hashes == ["1"] and follower.promise.term == 1


def test_vote_requires_a_complete_ledger_a_lost_controller_and_no_recent_vote() -> None:
    a, b = Follower("a"), Follower("b")
    a.keep(request("1"))
    b.keep(request("1", "2"))
    assert not b.grant_vote(a.ballot(trial=True), alone=True, now_s=0), "it lacks an entry"
    trial = b.ballot(trial=True)
    assert not a.grant_vote(trial, alone=False, now_s=0)
    assert a.grant_vote(trial, alone=True, now_s=0)
    assert (a.promise.term, b.promise.term) == (1, 1), "a pre-vote changes no term"
    assert a.grant_vote(b.ballot(trial=False), alone=True, now_s=0)
    other = Follower("c", FollowerState(ledger="l", term=2, kept_term=1, seats=("a", "b", "c")), ("1", "2"))
    assert not a.grant_vote(other.ballot(trial=False), alone=True, now_s=5), (
        "it has just voted for another candidate"
    )
    assert a.grant_vote(other.ballot(trial=False), alone=True, now_s=60)
    assert not Follower("d").grant_vote(trial, alone=True, now_s=0), "it is not a voter"


def test_newer_term_wins_over_a_longer_ledger() -> None:
    older, newer = Follower("a"), Follower("b")
    older.keep(request("1", "2", "3"))
    newer.keep(request("1", "2'", term=2))
    assert older.grant_vote(newer.ballot(trial=True), alone=True, now_s=0)
    assert not newer.grant_vote(older.ballot(trial=True), alone=True, now_s=0)


def test_only_whole_ledgers_commit_and_a_newer_term_supersedes() -> None:
    quorum = Quorum(seats=(FIRST_VOTER, "a", "b"))
    follower = Follower("a")
    part = request("1", "2", whole=False)
    quorum.answered("a", part, follower.keep(part))
    assert not quorum.settled(2)
    quorum.answered("a", request("1", "2"), follower.keep(request("1", "2")))
    assert quorum.settled(2)
    follower.keep(request("1", "2", term=2))
    quorum.answered("a", request("1", "2"), follower.keep(request("1", "2")))
    assert quorum.superseded and not quorum.settled(2)


def test_single_follower_must_acknowledge_only_the_removal_of_the_other() -> None:
    quorum = Quorum()
    quorum.set_voters((FIRST_VOTER, "a"), 3)
    assert quorum.settled(9), "it died before a second follower was added"
    quorum.set_voters((FIRST_VOTER, "a", "b"), 10)
    assert not quorum.settled(10)
    quorum.held["a"] = 10
    quorum.set_voters((FIRST_VOTER, "a"), 11)
    assert not quorum.settled(11), "a and b may have elected one of them"
    quorum.held["a"] = 11
    assert quorum.settled(20)


def test_late_request_does_not_restore_a_removed_voter() -> None:
    follower = Follower("a")
    follower.keep(replace(request("1", "2"), seats=(FIRST_VOTER, "a")))
    follower.keep(request("1"))
    assert follower.promise.seats == (FIRST_VOTER, "a")


def test_follower_that_gave_up_its_seat_does_not_vote() -> None:
    follower = Follower("a")
    follower.keep(request("1"))
    follower.discard_copy()
    other = Follower("b", FollowerState(ledger="l", term=1, kept_term=1, seats=("a", "b")), ("1",))
    assert not follower.is_voter and not follower.grant_vote(other.ballot(trial=True), alone=True, now_s=0)


# ---- randomized failures -------------------------------------------------------------------------


@dataclass
class Controller:
    """One controller, with its ledger as a chain of hashes."""

    quorum: Quorum
    ledger: list[str]
    alive: bool = True
    since: int = field(default=0)  # initial number of entries

    def write(self, content: str) -> None:
        before = self.ledger[-1] if self.ledger else ""
        self.ledger.append(hashlib.sha256(f"{before}{content}".encode()).hexdigest()[:12])

    def request(self, after: int, count: int) -> AppendEntries:
        hashes = tuple(self.ledger[after : after + count])
        return AppendEntries(
            ledger=self.ledger[0],
            term=self.quorum.term,
            seats=self.quorum.seats,
            after=after,
            before=self.ledger[after - 1] if after else "",
            hashes=hashes,
            whole=after + len(hashes) == len(self.ledger),
        )


class World:
    """Controllers and followers on a network that drops, delays, duplicates and reorders messages."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.followers = {name: Follower(name) for name in NODES}
        first = Controller(Quorum(), [])
        first.write("first")
        self.controllers = [first]
        self.requests: list[tuple[Controller, str, AppendEntries]] = []
        self.answers: list[tuple[Controller, str, AppendEntries, AppendEntriesReply]] = []
        self.committed: list[str] = []
        self.elections = 0

    def check(self) -> None:
        for one in self.controllers:
            if one.alive and one.quorum.settled(len(one.ledger)):
                common = min(len(one.ledger), len(self.committed))
                assert one.ledger[:common] == self.committed[:common], (
                    "two controllers committed different entries"
                )
                self.committed = max(self.committed, one.ledger, key=len).copy()

    def step(self) -> None:
        usual = (self.write, *3 * (self.send, self.deliver, self.hear), self.set_voters)
        self.random.choice((*usual, self.write, *3 * (self.elect,), self.restart, self.kill))()
        self.check()

    def one(self) -> Controller | None:
        living = [one for one in self.controllers if one.alive]
        return self.random.choice(living) if living else None

    def write(self) -> None:
        one = self.one()
        if one is not None and (one.quorum.settled(len(one.ledger)) or self.random.random() < 0.5):
            one.write(f"{one.quorum.term} {self.random.random()}")

    def send(self) -> None:
        if (one := self.one()) is not None:
            after = self.random.choice((0, 0, len(one.ledger) - 1, self.random.randrange(len(one.ledger))))
            to = self.random.choice((*one.quorum.followers, *one.quorum.followers, *NODES))
            if to in self.followers and to != one.quorum.seat:
                self.requests.append((one, to, one.request(after, self.random.choice((2, 1000, 1000)))))

    def among(self, waiting: Sequence[object]) -> int:
        """Pick a message to deliver, usually one of the newest."""
        oldest = max(0, len(waiting) - 4) if self.random.random() < 0.8 else 0
        return self.random.randrange(oldest, len(waiting))

    def deliver(self) -> None:
        if self.requests:
            at = self.among(self.requests)
            one, to, request = self.requests[at]
            if self.random.random() < 0.9:  # otherwise it is duplicated
                del self.requests[at]
            self.answers.append((one, to, request, self.followers[to].keep(request)))

    def hear(self) -> None:
        if self.answers:
            one, follower, request, reply = self.answers.pop(self.among(self.answers))
            one.quorum.answered(follower, request, reply)
            one.alive = one.alive and not one.quorum.superseded

    def set_voters(self) -> None:
        one = self.one()
        if one is None or not one.quorum.settled(len(one.ledger)) or len(one.ledger) == one.since:
            return
        nodes = [name for name in NODES if name != one.quorum.seat]
        responsive = self.random.sample(nodes, self.random.choice((0, 2, 3, *5 * (len(nodes),))))
        wanted = responsive[: self.random.choice((0, 2, 4, 4, 4))]
        gone = self.random.sample(nodes, self.random.random() < 0.2)
        seats = one.quorum.next_voters(wanted, responsive, gone)
        if seats is not None:
            one.write(f"seats {seats}")
            one.quorum.set_voters(seats, len(one.ledger))

    def elect(self) -> None:
        candidate = self.followers[self.random.choice(NODES)]
        if not candidate.is_voter or not self.wins(candidate, candidate.ballot(trial=True)):
            return
        seats, ledger = candidate.promise.seats, list(candidate.hashes)
        ballot = candidate.ballot(trial=False)
        if not self.wins(candidate, ballot):
            return
        assert ledger[: len(self.committed)] == self.committed, "the new controller lacks committed entries"
        self.elections += 1
        candidate.discard_copy()
        quorum = Quorum(seat=candidate.name, term=ballot.term, seats=seats)
        self.controllers.append(Controller(quorum, ledger, since=len(ledger)))

    def wins(self, candidate: Follower, ballot: RequestVote) -> bool:
        others = [self.followers[seat] for seat in candidate.promise.seats if seat in self.followers]
        votes = 1 + sum(
            other.grant_vote(ballot, alone=True, now_s=self.random.choice((0, 1e9)))
            for other in others
            if other is not candidate and self.random.random() < 0.8
        )
        return votes >= majority(candidate.promise.seats)

    def restart(self) -> None:
        """Restart a follower, which keeps its persistent state, and a controller, which keeps only its
        ledger.
        """
        follower = self.followers[name := self.random.choice(NODES)]
        self.followers[name] = Follower(name, follower.promise, follower.hashes)
        one = self.random.choice(self.controllers)
        one.alive = not one.quorum.superseded
        one.quorum.held.clear()

    def kill(self) -> None:
        if self.random.random() < 0.2 and (one := self.one()) is not None:
            one.alive = False


@pytest.mark.slow
def test_no_two_controllers_ever_commit_different_entries() -> None:
    elections = committed = 0
    for seed in range(400):
        world = World(seed)
        try:
            for _ in range(600):
                world.step()
        except AssertionError as error:
            pytest.fail(f"seed {seed}: {error}")
        elections += world.elections
        committed += len(world.committed)
    assert elections > 100 and committed > 4000, "too few elections or commits to be meaningful"
