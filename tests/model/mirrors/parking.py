"""Adds the loss of a node, and the survivors' parked tensors, to the model of transparent mode with mirrors.

A node takes one rank's worker and the next rank's mirror with it. That rank is exposed until it has parked its
tensors or has a new mirror, and again when it trains past what it parked. No recovery may lose a committed step
unless an exposed rank has crashed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from keepstep.core.types import Generation
from keepstep.core.worker.phase import WorkerPhase as P
from keepstep.core.worker.replay_plan import must_restart
from tests.model.mirrors.store import History, Store
from tests.model.mirrors.transparent import (
    MirroredState,
    TransparentMirrorModel,
    TransparentMirrorRules,
    history_of,
)
from tests.model.transparent.collectives import number_of, rank_of
from tests.model.transparent.model import Option
from tests.model.transparent.world import Update, Worker, World


@dataclass(frozen=True, kw_only=True)
class ParkingWorld(World):
    """A world in which `nodes` nodes are lost."""

    nodes: int = 1


@dataclass(frozen=True, kw_only=True)
class ParkingRules(TransparentMirrorRules):
    """The rules of parking. A mutant disables one."""

    park: bool = True  # park before a restart in place, unless a mirror reaches the step
    index_last: bool = True  # list parked tensors only when all are stored
    keep_parked: bool = True  # keep them after the successor has read them
    stay_in_barrier: bool = (
        True  # a rank that has entered the commit barrier does not restart before the vote
    )
    park_early: bool = True  # nor does one whose tensors no agent holds


class Parked(NamedTuple):
    """What a rank's own agent holds. A lookup sees only the `index`."""

    index: History | None = None
    tensors: History | None = None


class ParkingState(MirroredState):
    parked: tuple[Parked, ...]  # by rank
    exposed: frozenset[int] = frozenset()
    last_copy_lost = False

    def key(self) -> int:
        own = (self.parked, self.exposed, self.last_copy_lost)
        return super().key() if self.outcome else hash((super().key(), own))

    def park(self, rank: int, parked: Parked) -> None:
        self.parked = (*self.parked[:rank], parked, *self.parked[rank + 1 :])


class ParkingModel(TransparentMirrorModel):
    """Generates the states of a mirrored transparent job that loses nodes."""

    world: ParkingWorld
    mirror_rules: ParkingRules

    def __init__(self, world: ParkingWorld, mirror_rules: ParkingRules | None = None) -> None:
        super().__init__(world, mirror_rules or ParkingRules())

    def empty_state(self) -> ParkingState:
        state = ParkingState(self.world)
        state.stores, state.parked = super().empty_state().stores, (Parked(),) * len(self.ranks)
        state.budget["nodes"] = self.world.nodes
        return state

    # ---- faults ---------------------------------------------------------------------------------

    def _faults(self, state: ParkingState) -> Iterator[tuple[str, str, Callable]]:
        yield from super()._faults(state)
        for rank, x in enumerate(state.ledger[-1].ranks):
            if state.workers[x] is not None and (rank == 0 or self.world.plan or self.faults_spent(state)):
                yield "nodes", f"NODE of w{x} is lost", partial(self.lose_node, x=x, rank=rank)

    def faults_spent(self, state: ParkingState) -> int:
        return super().faults_spent(state) + self.world.nodes - state.budget["nodes"]

    def lose_node(self, state: ParkingState, x: int, rank: int) -> None:
        self.crash(state, x)
        state.park(rank, Parked())
        other = (rank + 1) % len(self.ranks)
        state.put(other, Store(other, state.stores[other].groups))
        state.exposed |= {other}
        state.last_copy_lost |= not self._holders(state, other)

    def crash(self, state: ParkingState, x: int) -> None:
        super().crash(state, x)
        state.last_copy_lost |= any(not self._holders(state, rank) for rank in state.exposed)

    def _holders(self, state: ParkingState, rank: int) -> list[Worker]:
        shard = self.world.shards[rank]
        return [w for _, w in state.live() if w.machine.shard == shard and w.machine.has_state]

    # ---- parking --------------------------------------------------------------------------------

    def restart(self, state: ParkingState, x: int) -> None:
        worker = state.worker(x)
        rank, history = rank_of(worker), history_of(worker)
        holds_state = worker.machine.phase in (P.RUN, P.IN_BARRIER)
        if holds_state and self.mirror_rules.park and self.must_park(state, worker):
            self.check_restart(state, worker)
            state.park(
                rank, Parked(tensors=history) if self.mirror_rules.index_last else Parked(index=history)
            )
            state.change(x, stage="parking")
        else:
            super().restart(state, x)

    def must_park(self, state: ParkingState, worker: Worker) -> bool:
        return history_of(worker) not in self.offers(state, rank_of(worker))

    def _recovery_thread(self, state: ParkingState, x: int, worker: Worker) -> Iterator[Option]:
        if worker.stage == "parking":
            yield f"w{x} has parked its tensors", partial(self.finish_parking, x=x)
        else:
            yield from super()._recovery_thread(state, x, worker)
            unseen = state.ledger[number_of(worker) + 1 :]
            if any(self.is_restart_certain(state, worker, generation) for generation in unseen):
                yield f"w{x} restarts before the vote", partial(self.restart_early, x=x)

    def is_restart_certain(self, state: ParkingState, worker: Worker, new: Generation) -> bool:
        machine, rank = worker.machine, rank_of(worker)
        if rank is None or new.donors or worker.stale or machine.needs_mirror or machine.masked:
            return False
        if not machine.has_state or (machine.attempt is not None and self.mirror_rules.stay_in_barrier):
            return False
        others = [state.workers[x] for x in new.ranks]
        replaced = {at for at, other in enumerate(others) if other is None or other.stage == "warm"}
        log = self.log_state(rank, len(worker.updates), self.reported(worker))
        return bool(replaced) and must_restart(log, self.members, replaced)

    def restart_early(self, state: ParkingState, x: int) -> None:
        worker = state.worker(x)
        rank, history = rank_of(worker), history_of(worker)
        if history in self.offers(state, rank) or not self.mirror_rules.park_early:
            state.workers[x] = None
        else:
            state.park(rank, Parked(tensors=history))
            state.change(x, stage="parking")

    def finish_parking(self, state: ParkingState, x: int) -> None:
        worker = state.worker(x)
        state.park(rank_of(worker), Parked(history_of(worker), history_of(worker)))
        state.exposed -= {rank_of(worker)}
        state.workers[x] = None

    def offers(self, state: ParkingState, rank: int) -> list[History]:
        index = state.parked[rank].index
        return [*super().offers(state, rank), *([] if index is None else [index])]

    def restore_with(self, state: ParkingState, x: int, updates: tuple[Update, ...]) -> None:
        super().restore_with(state, x, updates)
        worker = state.worker(x)
        rank = rank_of(worker)
        if not state.bad and state.parked[rank].index == history_of(worker):
            if state.parked[rank].tensors != history_of(worker):
                state.bad = f"w{x} reads incomplete parked tensors"
            if not self.mirror_rules.keep_parked:
                state.park(rank, Parked())

    def enter_barrier(self, state: ParkingState, x: int) -> None:
        """Expose a rank that may commit a step which its new mirror does not reach."""
        worker = state.worker(x)
        rank, step = rank_of(worker), len(worker.updates) + 1
        if step <= self.world.steps and all(len(one) != step for one in self.offers(state, rank)):
            state.exposed |= {rank}
        super().enter_barrier(state, x)

    def update(self, state: ParkingState, x: int) -> None:
        rank = rank_of(state.worker(x))
        super().update(state, x)
        if rank is not None and history_of(state.worker(x)) in self.offers(state, rank):
            state.exposed -= {rank}

    def check_loss(self, state: ParkingState, number: int, target: int | None) -> None:
        if not state.last_copy_lost:
            super().check_loss(state, number, target)
