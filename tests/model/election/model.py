"""Every interleaving of ledger replication, membership changes, elections and restarts.

`Follower` and `Quorum` are the production code. Any message may be lost, and some may arrive late. Timers are
omitted: a follower may stand for election at any time, so safety does not rest on them.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import combinations
from typing import NamedTuple

from keepstep.core.failover.election import FIRST_VOTER, Follower, FollowerState, Quorum
from keepstep.core.failover.messages import AppendEntries, AppendEntriesReply, RequestVote

LEDGER = "first"  # also the first entry


@dataclass(frozen=True, kw_only=True)
class World:
    """The nodes, the initial followers, and how often each event may happen."""

    nodes: str
    followers: str
    writes: int = 1
    elections: int = 1
    changes: int = 0
    restarts: int = 0
    delays: int = 0


@dataclass(frozen=True, kw_only=True)
class Rules:
    """The implementation under test. Mutants replace a part of it."""

    follower: type[Follower] = Follower
    quorum: type[Quorum] = Quorum
    persist_votes: bool = True
    one_change_at_a_time: bool = True


class Node(NamedTuple):
    """An agent: its follower's state, and the election in which it is a candidate."""

    term: int = 0
    vote: str = ""
    kept_term: int = 0
    seats: tuple[str, ...] = ()
    entries: tuple[str, ...] = ()
    ballot: RequestVote | None = None
    electorate: tuple[str, ...] = ()
    supporters: frozenset[str] = frozenset()


class Leader(NamedTuple):
    """A controller that has not learned of a successor. It started with `inherited` entries."""

    seat: str
    term: int
    seats: tuple[str, ...]
    entries: tuple[str, ...]
    inherited: int = 0
    held: frozenset[tuple[str, int]] = frozenset()
    removed_at: int = -1


class State(NamedTuple):
    """`late` is a delayed request with its recipient, and `committed` the longest ledger ever acted on."""

    left: World
    nodes: tuple[Node, ...]
    leaders: frozenset[Leader]
    committed: tuple[str, ...]
    terms: frozenset[int]
    late: tuple[str, AppendEntries] | None = None
    bad: str = ""

    def key(self) -> int:
        return hash(self)


Move = tuple[str, State]


class ElectionModel:
    """A transition system for `tests.model.explore`."""

    def __init__(self, world: World, rules: Rules | None = None) -> None:
        self._world, self._rules = world, rules or Rules()

    def start(self) -> State:
        world = self._world
        seats = (FIRST_VOTER, *world.followers)
        voter = Node(term=1, kept_term=1, seats=seats, entries=(LEDGER,))
        nodes = tuple(voter if name in seats else Node() for name in world.nodes)
        first = Leader(FIRST_VOTER, 1, seats, (LEDGER,), held=frozenset((name, 1) for name in seats[1:]))
        return State(world, nodes, frozenset([first]), (LEDGER,), frozenset([1]))

    def violation(self, state: State) -> str:
        return state.bad

    def is_goal(self, state: State) -> bool:
        """Return whether a successor could act on its whole ledger."""
        return any(one.term > 1 and self._quorum(one).settled(len(one.entries)) for one in state.leaders)

    def moves(self, state: State) -> Iterator[tuple[str, State, bool]]:
        yield "wait", state, False  # elections may fail forever, so only safety is checked
        for leader in sorted(state.leaders, key=lambda one: one.term):
            for label, new in self._leader_moves(state, leader):
                yield f"controller {leader.term} {label}", self._checked(new), False
        for name in self._world.nodes:
            for label, new in self._node_moves(state, name):
                yield f"{name} {label}", self._checked(new), False
        if state.late is not None:
            name, request = state.late
            new, reply = self._deliver(state._replace(late=None), name, request)
            yield f"{name} receives a late request", new, False
            for leader in new.leaders:
                if leader.term == request.term:
                    answered = self._answer(new, leader, name, request, reply)
                    yield f"{name} answers a late request", self._checked(answered), False

    def _checked(self, state: State) -> State:
        """Record what the controllers may now act on, and compare it with what any has acted on."""
        for leader in state.leaders:
            if not state.bad and self._quorum(leader).settled(len(leader.entries)):
                shorter, longer = sorted((leader.entries, state.committed), key=len)
                if longer[: len(shorter)] != shorter:
                    return state._replace(bad="two controllers committed different entries")
                state = state._replace(committed=longer)
        return state

    # ---- controllers ----

    def _leader_moves(self, state: State, leader: Leader) -> Iterator[Move]:
        left, quorum = state.left, self._quorum(leader)
        if left.writes:
            yield "writes", _spend(_swap(state, leader, _appended(leader)), "writes")
        if left.restarts and leader.held:
            restarted = leader._replace(held=frozenset(), inherited=len(leader.entries))
            yield "restarts", _spend(_swap(state, leader, restarted), "restarts")
        length = len(leader.entries)
        settled = quorum.settled(length) or not self._rules.one_change_at_a_time
        if left.changes and length > leader.inherited and settled:
            for seats in self._next_voters(leader):
                quorum = self._quorum(leader)
                quorum.set_voters(seats, length + 1)
                changed = _appended(leader)._replace(seats=seats, removed_at=quorum.removed_at)
                yield f"sets the voters to {seats}", _spend(_swap(state, leader, changed), "changes")
        for name in self._world.nodes:
            if name == leader.seat or (name not in leader.seats and not left.changes):
                continue
            request = AppendEntries(
                ledger=LEDGER,
                term=leader.term,
                seats=leader.seats,
                after=0,
                before="",
                hashes=leader.entries,
                whole=True,
            )
            new, reply = self._deliver(state, name, request)
            yield f"sends to {name}, whose reply is lost", new
            yield f"sends to {name}", self._answer(new, leader, name, request, reply)
            if left.delays and state.late is None:
                yield f"sends to {name}, with a delay", _spend(state._replace(late=(name, request)), "delays")

    def _next_voters(self, leader: Leader) -> list[tuple[str, ...]]:
        """Return each change that the controller can choose. A newcomer must hold the whole ledger first."""
        quorum = self._quorum(leader)
        others = [name for name in self._world.nodes if name != leader.seat]
        allowed = {*leader.seats, *(name for name, held in leader.held if held == len(leader.entries))}
        choices = (
            quorum.next_voters(wanted, others, gone)
            for count in (0, 2, 4)
            for wanted in combinations(others, count)
            for gone in ((), *((name,) for name in quorum.followers))
        )
        return sorted({seats for seats in choices if seats is not None and allowed.issuperset(seats)})

    def _quorum(self, leader: Leader) -> Quorum:
        return self._rules.quorum(
            seat=leader.seat,
            term=leader.term,
            seats=leader.seats,
            held=dict(leader.held),
            removed_at=leader.removed_at,
        )

    def _deliver(self, state: State, name: str, request: AppendEntries) -> tuple[State, AppendEntriesReply]:
        follower = self._follower(state, name)
        reply = follower.keep(request)
        return self._stored(state, follower), reply

    def _answer(
        self, state: State, leader: Leader, name: str, request: AppendEntries, reply: AppendEntriesReply
    ) -> State:
        quorum = self._quorum(leader)
        quorum.answered(name, request, reply)
        if quorum.superseded:
            return state._replace(leaders=state.leaders - {leader})
        return _swap(state, leader, leader._replace(held=frozenset(quorum.held.items())))

    # ---- followers ----

    def _node_moves(self, state: State, name: str) -> Iterator[Move]:
        node = state.nodes[self._world.nodes.index(name)]
        if state.left.restarts and node.seats:
            follower = self._follower(state, name)
            follower.promise.seats = ()  # a restarted agent does not vote until a controller has reached it
            if not self._rules.persist_votes:
                follower.promise.term, follower.promise.vote = node.kept_term, ""
            yield "restarts", _spend(self._stored(state, follower, **_NO_ELECTION), "restarts")
        if state.left.elections and name in node.seats:
            follower = self._follower(state, name)
            election = {**_NO_ELECTION, "ballot": follower.ballot(trial=False), "electorate": node.seats}
            yield "stands for election", _spend(self._stored(state, follower, **election), "elections")
        if node.ballot is None:
            return
        for other in self._world.nodes:
            if other != name and other in node.electorate and other not in node.supporters:
                voter = self._follower(state, other)
                if voter.grant_vote(node.ballot, alone=True, now_s=math.inf):
                    candidate, supporters = self._follower(state, name), node.supporters | {other}
                    new = self._stored(self._stored(state, voter), candidate, supporters=supporters)
                    yield f"gets the vote of {other}", new
        follower = self._follower(state, name)
        if follower.has_won(node.ballot, node.electorate, len(node.supporters)):
            leader = Leader(name, node.term, node.seats, node.entries, len(node.entries))
            bad = ""
            if leader.term in state.terms:
                bad = "two controllers were elected for one term"
            elif leader.term > max(state.terms) and node.entries[: len(state.committed)] != state.committed:
                bad = "the new controller lacks committed entries"
            follower.discard_copy()
            new = self._stored(state, follower, **_NO_ELECTION)
            yield "wins", new._replace(leaders=new.leaders | {leader}, terms=new.terms | {node.term}, bad=bad)

    def _follower(self, state: State, name: str) -> Follower:
        node = state.nodes[self._world.nodes.index(name)]
        promise = FollowerState(
            ledger=LEDGER, term=node.term, vote=node.vote, kept_term=node.kept_term, seats=node.seats
        )
        return self._rules.follower(name, promise, node.entries)

    def _stored(self, state: State, follower: Follower, **election) -> State:
        index, promise = self._world.nodes.index(follower.name), follower.promise
        node = state.nodes[index]._replace(
            term=promise.term,
            vote=promise.vote,
            kept_term=promise.kept_term,
            seats=promise.seats,
            entries=tuple(follower.hashes),
            **election,
        )
        return state._replace(nodes=(*state.nodes[:index], node, *state.nodes[index + 1 :]))


_NO_ELECTION = {"ballot": None, "electorate": (), "supporters": frozenset()}


def _appended(leader: Leader) -> Leader:
    """Add an entry whose name, like a chained hash, includes its predecessors."""
    return leader._replace(entries=(*leader.entries, f"{leader.entries[-1]}/{leader.seat}{leader.term}"))


def _swap(state: State, old: Leader, new: Leader) -> State:
    return state._replace(leaders=state.leaders - {old} | {new})


def _spend(state: State, budget: str) -> State:
    return state._replace(left=replace(state.left, **{budget: getattr(state.left, budget) - 1}))
