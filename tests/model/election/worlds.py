"""The elections that are checked, and the mutants that show why each rule exists."""

from __future__ import annotations

from dataclasses import replace

from keepstep.core.failover.election import Follower, Quorum, majority
from tests.model.election.model import ElectionModel, Rules, World
from tests.model.suite import Mutant, Suite

QUICK = {
    "two elections": World(nodes="ab", followers="ab", writes=2, elections=2),
    "election, late request and restart": World(nodes="ab", followers="ab", restarts=1, delays=1),
    "election while followers leave": World(nodes="ab", followers="ab", changes=2, writes=1),
    "election while a follower joins": World(nodes="abc", followers="ab", changes=1),
}
FULL = {
    "three elections": World(nodes="ab", followers="ab", writes=2, elections=3, restarts=1, delays=1),
    "two elections among four followers": World(nodes="abcd", followers="abcd", elections=2),
    "election while a follower is replaced": World(nodes="abc", followers="ab", changes=2, delays=1),
    "two elections and a change": World(nodes="abc", followers="ab", elections=2, changes=1, restarts=1),
}


class VotesForAnyLedger(Follower):
    def grant_vote(self, ballot, *, alone, now_s):
        return super().grant_vote(replace(ballot, kept_term=ballot.term), alone=alone, now_s=now_s)


class WinsAfterVotingForAnother(Follower):
    def has_won(self, ballot, seats, votes):
        return 1 + votes >= majority(seats)


class NeverWaitsForOneFollower(Quorum):
    def set_voters(self, seats, length):
        self.seats = seats


MUTANTS = {
    "the comparison of ledgers in a vote": Mutant(
        QUICK["two elections"], "lacks committed entries", {"rules": Rules(follower=VotesForAnyLedger)}
    ),
    "the check that a winner is still a candidate": Mutant(
        World(nodes="ab", followers="ab", writes=0, elections=2),
        "for one term",
        {"rules": Rules(follower=WinsAfterVotingForAnother)},
    ),
    "persistent votes": Mutant(
        World(nodes="ab", followers="ab", restarts=1), "committed", {"rules": Rules(persist_votes=False)}
    ),
    "the last follower's acknowledgement": Mutant(
        QUICK["election while followers leave"],
        "committed",
        {"rules": Rules(quorum=NeverWaitsForOneFollower)},
    ),
    "one membership change at a time": Mutant(
        QUICK["election while followers leave"], "committed", {"rules": Rules(one_change_at_a_time=False)}
    ),
}
SUITE = Suite(ElectionModel, QUICK, FULL, MUTANTS)
