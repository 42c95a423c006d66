"""Adds a mirror that replicas share to the model with direct collectives.

Only the first rank of a replica set writes it, and all are rebuilt from it. So the invariant of mirrors holds for the set:
no recovery loses a committed step, even if all its ranks crash.
"""

from __future__ import annotations

from dataclasses import dataclass

from tests.model.mirrors.direct import DirectModel, DirectRules, DirectWorld
from tests.model.mirrors.parking import ParkingModel, ParkingState
from tests.model.mirrors.store import History, Store
from tests.model.transparent.collectives import rank_of
from tests.model.transparent.world import Worker


@dataclass(frozen=True, kw_only=True)
class SharedWorld(DirectWorld):
    """A world in which each replica set has one mirror. A lost node takes that of its rank with it."""

    mirrored: bool = True


@dataclass(frozen=True, kw_only=True)
class SharedRules(DirectRules):
    """The rules of shared mirrors. A mutant disables one."""

    read_owner: bool = True  # a replica's successor looks up the owner's mirror


class SharedModel(DirectModel):
    """Generates the states of a transparent job whose replicas share NVLink."""

    mirror_rules: SharedRules

    def __init__(self, world: SharedWorld, mirror_rules: SharedRules | None = None) -> None:
        super().__init__(world, mirror_rules or SharedRules())

    def owner_of(self, rank: int) -> int:
        return self.world.shards.index(self.world.shards[rank])

    def has_own_mirror(self, worker: Worker) -> bool:
        rank = worker.machine.generation.rank_of(worker.machine.worker)
        return self.owner_of(rank) == rank

    def is_admitted(self, state: ParkingState, worker: Worker) -> bool:
        """Admit one stash at a time, since the owner's has the same key as its replicas'."""
        return not self.is_replica_parking(state, worker)

    def log(self, state: ParkingState, x: int) -> None:
        if self.has_own_mirror(state.worker(x)):
            super().log(state, x)

    def offers(self, state: ParkingState, rank: int) -> list[History]:
        owner = self.owner_of(rank)
        mirrored = (
            ParkingModel.offers(self, state, owner) if rank == owner or self.mirror_rules.read_owner else []
        )
        replicas = (one for one in self.ranks if self.owner_of(one) == owner)
        stashed = {state.parked[one].index for one in replicas} - {None}
        return sorted({*mirrored, *stashed})

    def enter_barrier(self, state: ParkingState, x: int) -> None:
        """Expose only an owner. A replica may enter the barrier first, but cannot pass it alone."""
        exposed = state.exposed
        super().enter_barrier(state, x)
        if not self.has_own_mirror(state.worker(x)):
            state.exposed = exposed

    def is_outcome_open(self, state: ParkingState) -> bool:
        """Return whether all survivors are in the barrier. The lost mirror cannot show them the lost rank's step."""
        return all(
            worker.machine.attempt is not None for _, worker in state.live() if worker.machine.has_state
        )

    def finish_parking(self, state: ParkingState, x: int) -> None:
        owner = self.owner_of(rank_of(state.worker(x)) or 0)
        super().finish_parking(state, x)
        state.exposed -= {owner}

    def lose_node(self, state: ParkingState, x: int, rank: int) -> None:
        owner = self.owner_of(rank)
        state.put(owner, Store(owner, state.stores[owner].groups))
        state.exposed |= {owner}
        self.crash(state, x)
