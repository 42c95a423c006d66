"""Adds the loss of a node, and the survivors' parked tensors, to the model of transparent mode with mirrors.

A node takes one rank's worker and the next rank's mirror with it. That rank is exposed until it has parked its
tensors or has a new mirror, and again when it trains past what it parked. No recovery may lose a committed step
unless an exposed rank has crashed.

A survivor may also restart before the vote. It need not, because its stash can fail.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from keepstep.core.types import Generation
from keepstep.core.worker.events import Interrupted, SafePointReached
from keepstep.core.worker.replay_plan import compute_replay_plan, must_restart
from keepstep.core.worker.takeover import KeepState, Restart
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
    """A world in which `nodes` nodes are lost.

    Attributes:
        mirrored: Whether the ranks have mirrors.
        is_young: The ranks have only just learned the replica sets, so the first snapshots lack them.
    """

    nodes: int = 1
    mirrored: bool = True
    is_young: bool = False


@dataclass(frozen=True, kw_only=True)
class ParkingRules(TransparentMirrorRules):
    """The rules of parking. A mutant disables one."""

    index_last: bool = True  # list parked tensors only when all are stored
    keep_parked: bool = True  # keep them after the successor has read them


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


def _held_rank(worker: Worker) -> int:
    """Return the rank that the worker runs or, as a donor, holds."""
    return worker.machine.generation.rank_of(worker.machine.worker)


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

    def settle(self, state: ParkingState) -> None:
        super().settle(state)
        for x, worker in state.live():
            if worker.settled != number_of(worker) and self.active_plan(state, worker) is not None:
                state.change(x, settled=number_of(worker))

    def _recovery_thread(self, state: ParkingState, x: int, worker: Worker) -> Iterator[Option]:
        if worker.stage == "parking":
            yield f"w{x} has parked its tensors", partial(self.finish_parking, x=x)
            return
        yield from super()._recovery_thread(state, x, worker)
        for new in state.ledger[number_of(worker) + 1 :]:
            if x in new.members and new.number in state.announced:
                yield from self.early_restarts(state, worker, new)

    def early_restarts(self, state: ParkingState, worker: Worker, new: Generation) -> Iterator[Option]:
        """Yield the ways in which a worker exits instead of connecting to `new`."""
        x = worker.machine.worker
        if worker.machine.masked or (keep_state := self.before_vote(state, worker, new)) is None:
            return
        label, restart = f"w{x} restarts before the vote", partial(self.restart_early, x=x, new=new)
        if self.writes_stash(state, worker, keep_state) and self.takeover.after_early_stash(is_stored=True):
            yield label, partial(restart, parks=True)
        if self.takeover.after_early_stash(is_stored=self.is_stored(state, worker)):
            yield label, partial(restart, parks=False)

    def before_vote(self, state: ParkingState, worker: Worker, new: Generation) -> KeepState | None:
        """Decide with the facts that the worker has once it has entered `new`."""
        machine, _ = self.machines.step(worker.machine, Interrupted(generation=new))
        machine, _ = self.machines.step(machine, SafePointReached())
        replaced = self.takeover.replaced_ranks(
            new,
            None if worker.settled is None else state.ledger[worker.settled],
            has_gradients=machine.attempt is not None,
            needs_mirror=machine.needs_mirror,
            is_stale=worker.stale,
        )
        log = self.log_state(new.rank_of(machine.worker), len(worker.updates), self.reported(worker))
        return self.takeover.before_vote(
            replaced,
            must_restart=partial(must_restart, log, self.members),
            snapshot_has_sets=lambda: not self.world.is_young or bool(worker.updates),
        )

    def restart_early(self, state: ParkingState, x: int, new: Generation, *, parks: bool) -> None:
        self.check_early_restart(state, x, new)
        if parks:
            self.begin_parking(state, x)
        else:
            state.workers[x] = None

    def restart(self, state: ParkingState, x: int, action: Restart) -> None:
        worker = state.worker(x)
        parks = (
            action.keep_state is not None
            and self.writes_stash(state, worker, action.keep_state)
            and self.is_admitted(state, worker)
        )
        self.check_stash(state, worker, parks=parks)
        if parks:
            self.check_restart(state, worker)
            self.begin_parking(state, x)
        else:
            super().restart(state, x, action)

    def writes_stash(self, state: ParkingState, worker: Worker, action: KeepState) -> bool:
        has_state, is_mirrored = worker.machine.has_state, self.world.mirrored
        must_stash = self.takeover.must_stash(action, has_state=has_state, is_mirrored=is_mirrored)
        return must_stash and not self.is_stored(state, worker)

    def is_stored(self, state: ParkingState, worker: Worker) -> bool:
        return history_of(worker) in self.offers(state, _held_rank(worker))

    def is_admitted(self, state: ParkingState, worker: Worker) -> bool:
        """Return whether the agent accepts the worker's stash. Replicas without mirrors may share one, and its key."""
        return self.world.mirrored or not any(
            other.stage == "parking" and other.machine.shard == worker.machine.shard
            for _, other in state.live()
        )

    def begin_parking(self, state: ParkingState, x: int) -> None:
        worker = state.worker(x)
        history = history_of(worker)
        parked = Parked(tensors=history) if self.mirror_rules.index_last else Parked(index=history)
        state.park(_held_rank(worker), parked)
        state.change(x, stage="parking")

    def finish_parking(self, state: ParkingState, x: int) -> None:
        worker = state.worker(x)
        state.park(_held_rank(worker), Parked(history_of(worker), history_of(worker)))
        state.exposed -= {_held_rank(worker)}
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

    # ---- invariants -----------------------------------------------------------------------------

    def check_early_restart(self, state: ParkingState, x: int, new: Generation) -> None:
        """Check that the vote would restart the worker too, and that there is a warm-up to overlap with."""
        step = len(state.worker(x).updates)
        workers = [state.workers[y] for y in new.ranks]
        logs = [
            self.log_state(rank, step, self.reported(other) if other and len(other.updates) == step else 0)
            for rank, other in enumerate(workers)
        ]
        if x not in new.ranks or new.rank_of(x) not in compute_replay_plan(logs, self.members).restart:
            state.bad = f"w{x} restarts early although the vote would not restart it"
        elif all(other and other.stage != "warm" for other in workers):
            state.bad = f"w{x} restarts early although no rank warms up"

    def check_stash(self, state: ParkingState, worker: Worker, *, parks: bool) -> None:
        """Check that a rank relies on a replica if and only if it has no mirror and the replica goes on training."""
        x, number = worker.machine.worker, number_of(worker)
        plan = self.replay_plan(state, number, self.target_step(state, number))
        replica_ranks = {
            rank_of(other)
            for other in self._holders(state, rank_of(worker))
            if other is not worker and number_of(other) == number and history_of(other) == history_of(worker)
        }
        replica_stays = bool(replica_ranks - {None, *(plan.restart if plan else ())})
        relies_on_replica = (
            not parks and not self.is_stored(state, worker) and self.is_admitted(state, worker)
        )
        if replica_stays and parks and not self.world.mirrored:
            state.bad = f"w{x} stashes although a replica stays"
        if replica_stays and relies_on_replica and self.world.mirrored:
            state.bad = f"w{x} leaves the tensors that only its mirror had to a replica"
        if not replica_stays and relies_on_replica and None in replica_ranks:
            state.bad = f"w{x} leaves its shard to a donor, whose node may be about to go"

    def check_loss(self, state: ParkingState, number: int, target: int | None) -> None:
        if not state.last_copy_lost:
            super().check_loss(state, number, target)
