"""Adds mirrors to the model of transparent mode.

A snapshot precedes its update, so a replacement needs the state before that update and its gradients. Survivors
of a shard group restart in place, and are rebuilt from their own mirrors. Background sends are left to `model`,
and lost mirrors to `parking`. The added invariant: no recovery rolls back or loses a committed step.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from types import ModuleType

from keepstep.core.types import Lineage, Vote
from keepstep.core.worker import takeover
from keepstep.core.worker.events import RebuildState
from tests.model.mirrors.model import TO_LOOK_UP
from tests.model.mirrors.store import History, Store
from tests.model.transparent.collectives import number_of, rank_of
from tests.model.transparent.model import Option, TransparentModel
from tests.model.transparent.world import Rules, State, Worker, World
from tests.model.world import lineage_of


@dataclass(frozen=True, kw_only=True)
class TransparentMirrorRules:
    """The rules of the commit point. A mutant disables one."""

    takeover: ModuleType = takeover  # the production rules, or a copy from `mutation`
    check_record: bool = True  # offer only lineages whose snapshot exists: a retry replaces it
    log_again: bool = True  # after KEEP, log the gradients under the new lineage
    keep_before: bool = True  # keep the state before the last committed update


class MirroredState(State):
    stores: tuple[Store, ...]  # by rank
    committed = 0  # the most updates that any worker has applied

    def key(self) -> int:
        return super().key() if self.outcome else hash((super().key(), self.stores, self.committed))

    def put(self, rank: int, store: Store) -> None:
        self.stores = (*self.stores[:rank], store, *self.stores[rank + 1 :])


def history_of(worker: Worker) -> History:
    """Return the (generation, update) of each step that a worker has applied."""
    return tuple(zip(worker.machine.lineage.tail, worker.updates, strict=True))


def lineage_after(history: History) -> Lineage:
    return lineage_of(tuple(generation for generation, _ in history))


class TransparentMirrorModel(TransparentModel):
    """Generates the states of a transparent job whose ranks are all mirrored."""

    def __init__(self, world: World, mirror_rules: TransparentMirrorRules | None = None) -> None:
        self.mirror_rules = mirror_rules or TransparentMirrorRules()
        super().__init__(world, Rules(takeover=self.mirror_rules.takeover))

    def empty_state(self) -> MirroredState:
        state = MirroredState(self.world)
        state.stores = tuple(Store.whole(rank) for rank in self.ranks)
        return state

    def _recovery_thread(self, state: MirroredState, x: int, worker: Worker) -> Iterator[Option]:
        yield from super()._recovery_thread(state, x, worker)
        if isinstance(self.state_to_get(state, worker), RebuildState):
            yield f"w{x} restores from its mirror", partial(self.rebuild, x=x)

    def store(self, state: MirroredState, x: int) -> None:
        if self.mirror_rules.log_again or not state.worker(x).stored:
            self.log(state, x)
        super().store(state, x)

    def log(self, state: MirroredState, x: int) -> None:
        """Send this step's base and gradients."""
        worker = state.worker(x)
        rank, history = rank_of(worker), history_of(worker)
        if rank is not None and len(history) < self.world.steps:
            store = state.stores[rank]
            store = store.with_bases(store.turn(history), history)
            state.put(rank, store.with_gradients((*history, (number_of(worker), self.update_of(worker)))))

    def update(self, state: MirroredState, x: int) -> None:
        rank = rank_of(state.worker(x))
        super().update(state, x)
        state.committed = max(state.committed, len(state.worker(x).updates))
        if rank is not None:
            history, store = history_of(state.worker(x)), state.stores[rank]
            if not self.mirror_rules.keep_before:
                store = store.with_bases(store.turn(history), history)
            state.put(rank, store.pruned(history[:-1] if self.mirror_rules.keep_before else history))

    def offers(self, state: MirroredState, rank: int) -> list[History]:
        """Return the commit points that can be restored. The model starts at one that has no update."""
        store = state.stores[rank]
        found = [one for one in store.gradients if store.reaches(one[:-1])]
        return sorted([*found, ()] if store.reaches(()) else found)

    def vote(self, state: MirroredState, number: int, vote: Vote) -> None:
        if state.worker(vote.worker).machine.needs_mirror:
            vote = replace(vote, mirrored=TO_LOOK_UP)
        exchange = state.exchanges[number]
        if len(exchange.votes) + 1 == len(state.ledger[number].members):
            looked_up = partial(self.look_up, state)
            state.exchanges[number] = exchange._replace(votes=frozenset(map(looked_up, exchange.votes)))
            vote = looked_up(vote)
        super().vote(state, number, vote)

    def look_up(self, state: MirroredState, vote: Vote) -> Vote:
        if not vote.mirrored:
            return vote
        offers = self.offers(state, vote.rank)
        stored = {one.lineage for g in state.ledger for one in state.records[g.ranks[vote.rank]]}
        usable = (
            one
            for one in map(lineage_after, offers)
            if one.digest in stored or not self.mirror_rules.check_record
        )
        return replace(vote, mirrored=tuple(usable))

    def rebuild(self, state: MirroredState, x: int) -> None:
        worker = state.worker(x)
        lineage = self.decide(state.exchanges[number_of(worker)].votes).lineage
        found = [one for one in self.offers(state, rank_of(worker) or 0) if lineage_after(one) == lineage]
        if found:
            self.restore_with(state, x, tuple(update for _, update in found[0]))
        else:  # a newer generation has advanced the mirror
            self.fail(state, x)

    def check_target(self, state: MirroredState, number: int, target: int | None) -> None:
        super().check_target(state, number, target)
        self.check_loss(state, number, target)

    def check_loss(self, state: MirroredState, number: int, target: int | None) -> None:
        alive = any(
            w.machine.worker in state.ledger[number].members and len(w.updates) == state.committed
            for _, w in state.live()
        )
        # A step that only dead workers had applied was never published, and may be computed again.
        if number == len(state.ledger) - 1 and (target is None or target < state.committed - (not alive)):
            state.bad = f"step {state.committed} is lost although every rank has a mirror"
