"""Copies of the ledger on other nodes, and the vote on which of them goes on as the controller when its machine is gone.

Replication and election are those of Raft (Ongaro and Ousterhout 2014), with one seat changed at a time and a vote on
trial first (Ongaro 2014, sections 4.1 and 9.6). Entries are known by their hash in the ledger's chain: one equal hash
means that all before it are equal, too. Whoever held a controller's whole ledger remembers that controller's term.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from keepstep.core.failover.messages import AppendEntries, AppendEntriesReply, RequestVote

FIRST_SEAT = "(controller)"  # of the one that began the job; a later one has its node's name
MOST = 4  # deputies: with them two machines may be lost at once
# Whoever voted for one deputy votes for no other before: the new controller is on its way.
PATIENCE_S = 10.0


@dataclass(slots=True, kw_only=True)
class Promise:
    """What a deputy must not forget, not even when its agent is killed.

    `term`: the newest that it knows of; `vote`: whom it chose for that; `kept_term`: whose whole ledger it held last;
    `seats`: who was one then.
    """

    ledger: str = ""
    term: int = 0
    vote: str = ""
    kept_term: int = 0
    seats: tuple[str, ...] = ()


class Deputy:
    """One node's part. What a call changes must be on its disk before the answer leaves."""

    def __init__(self, name: str, promise: Promise | None = None, hashes: Sequence[str] = ()) -> None:
        self.name = name
        self.promise = promise or Promise()
        self.hashes = list(hashes)
        self._bound_until_s = float("-inf")

    @property
    def seated(self) -> bool:
        """Whether it has a say."""
        return self.name in self.promise.seats

    def keep(self, order: AppendEntries) -> AppendEntriesReply:
        """Take entries that fit behind those that are here. What they say is the caller's to keep."""
        if order.ledger != self.promise.ledger:
            self.promise, self.hashes = Promise(ledger=order.ledger), []
        promise = self.promise
        if order.term < promise.term:
            return self._refusal()
        if order.term > promise.term:
            promise.term, promise.vote = order.term, ""
        if order.after > len(self.hashes) or self._head_of(order.after) != order.before:
            return self._refusal()
        end = order.after + len(order.hashes)
        same = order.after + _alike(self.hashes[order.after : end], order.hashes)
        if same < end:  # behind the first difference stands what nobody relied on
            self.hashes[same:] = order.hashes[same - order.after :]
        elif order.whole and order.term > promise.kept_term:  # and so behind a new controller's last entry
            del self.hashes[end:]
        if order.whole and end == len(self.hashes):  # else it is late, and so are its seats
            promise.kept_term, promise.seats = order.term, order.seats
        return AppendEntriesReply(ok=True, term=promise.term, length=end, head=self._head_of(end))

    def ballot(self, *, trial: bool) -> RequestVote:
        """Stand for election. If it is no trial, this deputy has voted for itself with that."""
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

    def votes_for(self, ballot: RequestVote, *, alone: bool, now_s: float) -> bool:
        """Whether `ballot` gets this deputy's vote. `alone`: the controller has been away from here for a while, too."""
        promise = self.promise
        repeated = ballot.term == promise.term and promise.vote == ballot.seat
        if not (alone and self.seated and ballot.ledger == promise.ledger):
            return False
        if ballot.term <= promise.term and not repeated:
            return False
        if (ballot.kept_term, ballot.length) < (promise.kept_term, len(self.hashes)):
            return False  # it lacks what somebody may have relied on
        if now_s < self._bound_until_s and promise.vote != ballot.seat:
            return False
        if not ballot.trial:
            promise.term, promise.vote = ballot.term, ballot.seat
            self._bound_until_s = now_s + PATIENCE_S
        return True

    def give_up_seat(self) -> None:
        """This copy is void: its node leaves, or the controller runs here now, whose ledger is what the seat holds."""
        self.promise.seats, self.promise.kept_term = (), 0
        self.hashes = []

    def is_bound(self, now_s: float) -> bool:
        """Whether it has voted for another one just now."""
        return now_s < self._bound_until_s

    def _refusal(self) -> AppendEntriesReply:
        length = len(self.hashes)
        return AppendEntriesReply(ok=False, term=self.promise.term, length=length, head=self._head_of(length))

    def _head_of(self, length: int) -> str:
        return self.hashes[length - 1] if length else ""


def best_deputies(playing: Sequence[str], idle: Sequence[str]) -> list[str]:
    """Two deputies, or four where nodes suffice. `playing`, `idle`: nodes with and without ranks, the best first.

    At most every second one is idle. Then no majority without the controller is: a world that trains on beside its
    controller, cut off from idle nodes, is never given another one by these.
    """
    found = [*playing[:MOST], *idle[: len(playing)]][:MOST]
    return found[: len(found) // 2 * 2]


def majority(seats: Collection[str]) -> int:
    """How many seats decide."""
    return len(seats) // 2 + 1


def _alike(one: Sequence[str], other: Sequence[str]) -> int:
    """How many entries at the beginning of both are equal."""
    return next((n for n, (a, b) in enumerate(zip(one, other, strict=False)) if a != b), len(one))


# ---- the controller's side ----------------------------------------------------------------------------


@dataclass(slots=True, kw_only=True)
class Council:
    """A controller and its deputies: an entry is settled once most of them hold it.

    `seat`: the controller's own. `held`: deputy -> how many entries it held when it had our whole ledger.
    `superseded`: a deputy follows a newer controller. `dismissed_at`: the ledger's length with the last change of seats,
    if that took one away; else -1.
    """

    seat: str = FIRST_SEAT
    term: int = 1
    seats: tuple[str, ...] = (FIRST_SEAT,)
    held: dict[str, int] = field(default_factory=dict)
    superseded: bool = False
    dismissed_at: int = -1

    @property
    def deputies(self) -> tuple[str, ...]:
        return tuple(seat for seat in self.seats if seat != self.seat)

    def reseat(self, seats: tuple[str, ...], length: int) -> None:
        """The newest of `length` entries has changed the seats."""
        self.dismissed_at = length if len(seats) < len(self.seats) else -1
        self.seats = seats

    def settled(self, length: int) -> bool:
        """Whether no later controller can lack the first `length` entries, which are on our own disk."""
        if len(self.seats) == 2:
            # A lone deputy cannot be elected, and were it waited for, its death would stop the job. It only has to know
            # that it is alone: else it could still vote with the one that was dismissed.
            length = min(length, self.dismissed_at)
        have = 1 + sum(self.held.get(deputy, -1) >= length for deputy in self.deputies)
        return have >= majority(self.seats) and not self.superseded

    def answered(self, deputy: str, order: AppendEntries, kept: AppendEntriesReply) -> None:
        """What a deputy said to an order."""
        if kept.term > self.term:
            self.superseded = True
        elif kept.ok and order.whole:
            self.held[deputy] = max(kept.length, self.held.get(deputy, -1))

    def next_seats(
        self, wanted: Sequence[str], able: Collection[str], gone: Collection[str]
    ) -> tuple[str, ...] | None:
        """One seat more or less, towards the `wanted` deputies; None: let it be for now.

        `able`: nodes that answer; `gone`: deputies that have not for a while. It may be called once everything so far is
        settled, and what it answers is done by then as well.
        """
        deputies = self.deputies
        missing = [node for node in wanted if node not in deputies]
        surplus = [one for one in deputies if one not in wanted]
        dead = [one for one in surplus if one in gone]
        if (
            not dead and missing and len(deputies) <= len(wanted)
        ):  # first the new one, so that there are always enough
            seats = (*self.seats, missing[0])
        elif leaving := dead or sorted(surplus, key=lambda one: one in able):
            seats = tuple(seat for seat in self.seats if seat != leaving[0])
        else:
            return None
        count = 1 + sum(seat in able for seat in seats if seat != self.seat)
        return seats if count >= majority(seats) else None  # else nothing could be settled any more
