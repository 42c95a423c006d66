"""Adds direct collectives, which NCCL runs on the script's own tensors, to the model with stashed tensors.

Nothing of them is logged, and an abort leaves garbage in their outputs. The added invariants: no script runs on such
an output, and no restart takes the last copy of a shard with it.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial

from keepstep.core.types import Generation, Vote
from keepstep.core.worker.replay_plan import ReplayPlan
from tests.model.mirrors.parking import ParkingModel, ParkingRules, ParkingState, ParkingWorld
from tests.model.mirrors.store import History
from tests.model.mirrors.transparent import history_of
from tests.model.transparent.collectives import NOT_REPLAYABLE, UNUSABLE, is_donor, number_of
from tests.model.transparent.model import Option
from tests.model.transparent.world import Post, Worker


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
        if self.world.has_unusable_logs and worker.launched is not None and number_of(worker) == 1:
            return UNUSABLE
        return NOT_REPLAYABLE if worker.launched is not None and self.mirror_rules.report_direct else 0

    def violation(self, state: ParkingState) -> str:
        for x, worker in state.live():
            is_pending = len(worker.log) < len(self.script(len(worker.updates)))
            is_old = is_pending and worker.launched not in (None, number_of(worker))
            if is_old and (not self.mirror_rules.abort_late or self._is_aborted(state, worker)):
                return f"w{x} runs the script on the output of an aborted collective"
        return super().violation(state)

    def _is_aborted(self, state: ParkingState, worker: Worker) -> bool:
        """Return whether some rank of the worker's generation replays, and so has aborted the old communicators."""
        return not is_donor(worker) and any(
            number_of(other) == number_of(worker) and self.active_plan(state, other) is not None
            for _, other in state.live()
        )

    # ---- replica sets ---------------------------------------------------------------------------

    def append(self, state: ParkingState, generation: Generation) -> None:
        """Let each new worker learn the sets from its rank's newest snapshot."""
        first = len(state.workers)
        super().append(state, generation)
        if self.world.is_young and generation.number:
            for x in range(first, len(state.workers)):
                predecessors = (old.ranks[generation.rank_of(x)] for old in state.ledger)
                state.change(
                    x, knows_sets=any(record.step for y in predecessors for record in state.records[y])
                )

    def vote(self, state: ParkingState, number: int, vote: Vote) -> None:
        """Publish the sets. The members adopt them once all have connected."""
        exchange, members = state.exchanges[number], state.ledger[number].members
        if exchange.has_sets or state.worker(vote.worker).knows_sets:
            state.exchanges[number] = exchange._replace(has_sets=True)
            if len(exchange.votes) + 1 == len(members):
                for x, _ in state.live():
                    if x in members:
                        state.change(x, knows_sets=True)
        super().vote(state, number, vote)

    def look_up(self, state: ParkingState, vote: Vote) -> Vote:
        """Find no stash without the sets, because it is stored under the first rank of a set."""
        worker = state.workers[vote.worker]
        if worker and not worker.knows_sets and not self.world.mirrored:
            vote = replace(vote, mirrored=())
        return super().look_up(state, vote)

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

    def check_restart(self, state: ParkingState, worker: Worker) -> None:
        """Any rank may have to restart."""

    def crash(self, state: ParkingState, x: int) -> None:
        worker = state.worker(x)
        if self.world.mirrored:
            super().crash(state, x)
            return
        state.workers[x] = None
        if worker.machine.has_state:
            rank = worker.machine.generation.rank_of(x)
            is_stashed = history_of(worker) in self.offers(state, rank)
            state.last_copy_lost |= not (is_stashed or self._holders(state, rank))
