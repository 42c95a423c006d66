"""Adds direct collectives, which NCCL runs on the script's own tensors, to the model with stashed tensors.

Nothing of them is logged, and an abort leaves garbage in their outputs. The added invariants: no script runs on such
an output, and no restart takes the last copy of a shard with it.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

from keepstep.core.types import Course
from keepstep.core.worker.replay_plan import ReplayPlan
from tests.model.mirrors.parking import ParkingModel, ParkingRules, ParkingState, ParkingWorld
from tests.model.mirrors.store import History
from tests.model.mirrors.transparent import history_of
from tests.model.transparent.collectives import NOT_REPLAYABLE, number_of, rank_of
from tests.model.transparent.model import Option
from tests.model.transparent.world import Post, Worker

_HOLDING = (Course.KEEP, Course.ROLL)


@dataclass(frozen=True, kw_only=True)
class DirectWorld(ParkingWorld):
    """A world whose collectives are all direct."""

    nodes: int = 0
    mirrored: bool = False


@dataclass(frozen=True, kw_only=True)
class DirectRules(ParkingRules):
    """The rules of direct collectives. A mutant disables one."""

    report_direct: bool = True  # a rank that has launched one in this segment restarts
    abort_late: bool = True  # abort the old communicators only once no rank has to restart
    read_replica: bool = True  # a replacement may read what a replica has stashed


class DirectModel(ParkingModel):
    """Generates the states of a transparent job on NCCL whose collectives bypass the log."""

    world: DirectWorld
    mirror_rules: DirectRules

    def __init__(self, world: DirectWorld, mirror_rules: DirectRules | None = None) -> None:
        super().__init__(world, mirror_rules or DirectRules())

    # ---- collectives ----------------------------------------------------------------------------

    def _training_thread(self, state: ParkingState, x: int, worker: Worker) -> Iterator[Option]:
        is_due = worker.stage == "segment" and worker.launched is None and self.script(len(worker.updates))
        if is_due and self.active_plan(state, worker) is not None:
            yield f"w{x} launches its collectives", partial(self.launch, x=x)
        yield from super()._training_thread(state, x, worker)

    def launch(self, state: ParkingState, x: int) -> None:
        state.change(x, launched=number_of(state.worker(x)))

    def _posts(self, worker: Worker, plan: ReplayPlan) -> Iterator[Post]:
        if worker.launched is not None or not self.script(len(worker.updates)):
            yield from super()._posts(worker, plan)

    def reported(self, worker: Worker) -> int:
        return NOT_REPLAYABLE if worker.launched is not None and self.mirror_rules.report_direct else 0

    def violation(self, state: ParkingState) -> str:
        for x, worker in state.live():
            is_pending = len(worker.log) < len(self.script(len(worker.updates)))
            is_old = is_pending and worker.launched not in (None, number_of(worker))
            if is_old and (not self.mirror_rules.abort_late or self.active_plan(state, worker) is not None):
                return f"w{x} runs the script on the output of an aborted collective"
        return super().violation(state)

    # ---- copies ---------------------------------------------------------------------------------

    def log(self, state: ParkingState, x: int) -> None:
        if self.world.mirrored:
            super().log(state, x)

    def offers(self, state: ParkingState, rank: int) -> list[History]:
        if self.world.mirrored:
            return super().offers(state, rank)
        shard = self.world.shards[rank]
        readable = [one for one in self.ranks if self.world.shards[one] == shard]
        indexes = [
            state.parked[one].index for one in (readable if self.mirror_rules.read_replica else [rank])
        ]
        return sorted({index for index in indexes if index is not None})

    def must_park(self, state: ParkingState, worker: Worker) -> bool:
        if self.world.mirrored:
            return super().must_park(state, worker)
        number = number_of(worker)
        plan, ranks = (
            self.replay_plan(state, number, self.target_step(state, number)),
            state.ledger[number].ranks,
        )
        if plan is None:  # a former donor, whose rank has continued without it
            return False
        if history_of(worker) in self.offers(state, rank_of(worker)) or any(
            other.stage == "parking" and other.machine.shard == worker.machine.shard
            for _, other in state.live()
        ):
            return False  # an agent admits one replica, and all of them may share an agent
        votes = state.exchanges[number].votes
        courses = self.decide(votes).courses
        holders = [
            one for one in votes if one.shard == worker.machine.shard and courses[one.worker] in _HOLDING
        ]
        return all(one.worker not in ranks or one.rank in plan.restart for one in holders)

    def check_restart(self, state: ParkingState, worker: Worker) -> None:
        """Any rank may have to restart."""

    def crash(self, state: ParkingState, x: int) -> None:
        worker = state.worker(x)
        if self.world.mirrored:
            super().crash(state, x)
            return
        state.workers[x] = None
        if worker.machine.has_state and (rank := rank_of(worker)) is not None:
            is_stashed = history_of(worker) in self.offers(state, rank)
            state.last_copy_lost |= not (is_stashed or self._holders(state, rank))
