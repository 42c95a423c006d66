"""Replicate the ledger to followers, and elect one of them as the controller when its machine is lost.

Replication and election follow Raft (Ongaro and Ousterhout 2014), with single-server membership changes and a
pre-vote (Ongaro 2014, sections 4.1 and 9.6). Entries are identified by their hash in the ledger's chain, so
one equal hash implies an equal prefix. A follower records the term of the last controller whose whole ledger
it held. A "seat" is the name of a voter.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from keepstep.core.failover.messages import AppendEntries, AppendEntriesReply, RequestVote

FIRST_VOTER = "(controller)"  # the original controller; later ones use their node's name
MAX_FOLLOWERS = 4  # followers; four tolerate the loss of two machines at once
# After voting, a follower rejects other candidates for this long, so that the new controller can start.
VOTE_HOLD_S = 10.0


@dataclass(slots=True, kw_only=True)
class FollowerState:
    """A follower's persistent state, which must survive a crash of its agent. The fields are stored by name.

    Attributes:
        term: The newest term that it has seen.
        vote: The candidate that it voted for in that term.
        kept_term: The term of the last controller whose whole ledger it held.
        seats: The voters at that time.
    """

    ledger: str = ""
    term: int = 0
    vote: str = ""
    kept_term: int = 0
    seats: tuple[str, ...] = ()


class Follower:
    """One follower. The caller must persist the changes of each call before sending the reply."""

    def __init__(self, name: str, promise: FollowerState | None = None, hashes: Sequence[str] = ()) -> None:
        self.name = name
        self.promise = promise or FollowerState()
        self.hashes = list(hashes)
        self._bound_until_s = float("-inf")

    @property
    def is_voter(self) -> bool:
        """Whether it is a voter."""
        return self.name in self.promise.seats

    def keep(self, request: AppendEntries) -> AppendEntriesReply:
        """Append entries if they follow the local ones. Only hashes are kept here; the caller stores the
        contents.
        """
        if request.ledger != self.promise.ledger:
            self.promise, self.hashes = FollowerState(ledger=request.ledger), []
        promise = self.promise
        if request.term < promise.term:
            return self._rejection()
        if request.term > promise.term:
            promise.term, promise.vote = request.term, ""
        if request.after > len(self.hashes) or self._head_of(request.after) != request.before:
            return self._rejection()
        end = request.after + len(request.hashes)
        same = request.after + _common_prefix(self.hashes[request.after : end], request.hashes)
        if same < end:  # local entries from the first conflict on were never committed
            self.hashes[same:] = request.hashes[same - request.after :]
        elif request.whole and request.term > promise.kept_term:  # nor were those past a new controller's end
            del self.hashes[end:]
        if request.whole and end == len(self.hashes):  # else the request and its voter list are stale
            promise.kept_term, promise.seats = request.term, request.seats
        return AppendEntriesReply(ok=True, term=promise.term, length=end, head=self._head_of(end))

    def ballot(self, *, trial: bool) -> RequestVote:
        """Return a vote request. Unless it is a pre-vote (`trial`), start a new term and vote for self."""
        promise = self.promise
        if not trial:
            promise.term, promise.vote = promise.term + 1, self.name
        return RequestVote(
            ledger=promise.ledger,
            seat=self.name,
            term=promise.term + trial,
            kept_term=promise.kept_term,
            length=len(self.hashes),
            trial=trial,
        )

    def grant_vote(self, ballot: RequestVote, *, alone: bool, now_s: float) -> bool:
        """Return whether to grant the vote. `alone` means that this follower has also lost the controller."""
        promise = self.promise
        repeated = ballot.term == promise.term and promise.vote == ballot.seat
        if not (alone and self.is_voter and ballot.ledger == promise.ledger):
            return False
        if ballot.term <= promise.term and not repeated:
            return False
        if (ballot.kept_term, ballot.length) < (promise.kept_term, len(self.hashes)):
            return False  # the candidate may lack committed entries
        if now_s < self._bound_until_s and promise.vote != ballot.seat:
            return False
        if not ballot.trial:
            promise.term, promise.vote = ballot.term, ballot.seat
            self._bound_until_s = now_s + VOTE_HOLD_S
        return True

    def has_won(self, ballot: RequestVote, seats: Collection[str], votes: int) -> bool:
        """Return whether `votes` from the other `seats`, the voters when the ballot was sent, elect this node."""
        # This node may have accepted another leader in a later term while the votes were pending.
        still_candidate = ballot.trial or (self.promise.term, self.promise.vote) == (ballot.term, ballot.seat)
        return still_candidate and 1 + votes >= majority(seats)

    def discard_copy(self) -> None:
        """Discard this copy, because the node is leaving or now runs the controller, whose ledger replaces
        it.
        """
        self.promise.seats, self.promise.kept_term = (), 0
        self.hashes = []

    def voted_recently(self, now_s: float) -> bool:
        """Return whether it has recently voted for another candidate."""
        return now_s < self._bound_until_s

    def _rejection(self) -> AppendEntriesReply:
        length = len(self.hashes)
        return AppendEntriesReply(ok=False, term=self.promise.term, length=length, head=self._head_of(length))

    def _head_of(self, length: int) -> str:
        return self.hashes[length - 1] if length else ""


def choose_followers(with_ranks: Sequence[str], idle: Sequence[str]) -> list[str]:
    """Choose two followers, or four if possible, from nodes with and without ranks, each listed best first.

    At most half have no ranks, so such nodes cannot form a majority. They can therefore never elect a second
    controller while partitioned from a job that is still training.
    """
    found = [*with_ranks[:MAX_FOLLOWERS], *idle[: len(with_ranks)]][:MAX_FOLLOWERS]
    return found[: len(found) // 2 * 2]


def majority(seats: Collection[str]) -> int:
    """Return the quorum size."""
    return len(seats) // 2 + 1


def _common_prefix(one: Sequence[str], other: Sequence[str]) -> int:
    """Return the length of the common prefix."""
    return next((n for n, (a, b) in enumerate(zip(one, other, strict=False)) if a != b), len(one))


# ---- the controller's side ----------------------------------------------------------------------------


@dataclass(slots=True, kw_only=True)
class Quorum:
    """The controller's view of its followers. An entry is committed once a majority of the voters hold it.

    Attributes:
        seat: The controller's own voter name.
        held: Follower -> its number of entries when it last held the whole ledger.
        superseded: A follower has seen a newer term.
        removed_at: The ledger length at the last membership change if that removed a voter, otherwise -1.
    """

    seat: str = FIRST_VOTER
    term: int = 1
    seats: tuple[str, ...] = (FIRST_VOTER,)
    held: dict[str, int] = field(default_factory=dict)
    superseded: bool = False
    removed_at: int = -1

    @property
    def followers(self) -> tuple[str, ...]:
        return tuple(seat for seat in self.seats if seat != self.seat)

    @property
    def established_followers(self) -> tuple[str, ...]:
        """The followers without one that is still taking another's place.

        Voters change one at a time, and the new one is added first. Until the old one is removed, the majority is
        one larger too, so the job tolerates no further failure because of the new one.
        """
        is_changing = len(self.followers) > 1 and len(self.followers) % 2 == 1
        return self.followers[:-1] if is_changing else self.followers

    def set_voters(self, seats: tuple[str, ...], length: int) -> None:
        """Apply the membership change in the last of `length` entries."""
        self.removed_at = length if len(seats) < len(self.seats) else -1
        self.seats = seats

    def settled(self, length: int) -> bool:
        """Return whether the first `length` entries, already on the local disk, are committed."""
        if len(self.seats) == 2:
            # A single follower cannot be elected, and waiting for it would let its failure block the job. It
            # only needs to know that it is alone, or it could still form a majority with the removed voter.
            length = min(length, self.removed_at)
        have = 1 + sum(self.held.get(follower, -1) >= length for follower in self.followers)
        return have >= majority(self.seats) and not self.superseded

    def is_in_contact(self, responsive: Collection[str], length: int) -> bool:
        """Return whether so many followers still answer this controller that the others cannot elect another."""
        if len(self.seats) <= 2:
            return self.settled(length)
        have = 1 + sum(follower in responsive for follower in self.followers)
        return have >= majority(self.seats) and not self.superseded

    def answered(self, follower: str, request: AppendEntries, reply: AppendEntriesReply) -> None:
        """Record a follower's reply."""
        if reply.term > self.term:
            self.superseded = True
        elif reply.ok and request.whole:
            self.held[follower] = max(reply.length, self.held.get(follower, -1))

    def next_voters(
        self, wanted: Sequence[str], responsive: Collection[str], gone: Collection[str]
    ) -> tuple[str, ...] | None:
        """Return the voters after one change toward the `wanted` followers, or None to make no change now.

        `responsive` holds the nodes that answer, and `gone` the followers that have been unresponsive for a while.
        Call this only when all entries, including the previous change, are committed.
        """
        followers = self.followers
        missing = [node for node in wanted if node not in followers]
        surplus = [one for one in followers if one not in wanted]
        dead = [one for one in surplus if one in gone]
        # Add before removing, so that there are always enough voters.
        if not dead and missing and len(followers) <= len(wanted):
            seats = (*self.seats, missing[0])
        elif leaving := dead or sorted(surplus, key=lambda one: one in responsive):
            seats = tuple(seat for seat in self.seats if seat != leaving[0])
        else:
            return None
        count = 1 + sum(seat in responsive for seat in seats if seat != self.seat)
        return seats if count >= majority(seats) else None  # else nothing could be committed
