"""Adds `keepstep rehearse` to the model of `--on-nan retry`, whose path it takes.

Worker 0 signals it in the last step, unless a failure comes first. The controller may cancel it at any time before it
kills the ranks, which then run the barrier again. No committed step may be lost, and the job must be able to finish.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial

from keepstep.core.worker.phase import WorkerPhase as P
from keepstep.core.worker.replay_plan import ReplayPlan
from tests.model.mirrors.parking import ParkingModel
from tests.model.nan_retry import NanModel, NanRules, NanState, NanWorld
from tests.model.suite import Mutant, Suite
from tests.model.transparent.collectives import number_of, rank_of
from tests.model.transparent.model import Option
from tests.model.transparent.world import ONE_BUCKET, Post, Result, Worker
from tests.model.transparent.worlds import UNREPLICATED

SECOND_BARRIER = 100  # the index of its posts


@dataclass(frozen=True, kw_only=True)
class RehearsalWorld(NanWorld):
    """A world with `cancels` for outside reasons, such as a stop or a failover, and with `failed_stashes`."""

    cancels: int = 0
    failed_stashes: int = 0


@dataclass(frozen=True, kw_only=True)
class RehearsalRules(NanRules):
    """The rules of the cancellation. A mutant disables one."""

    check_stashes: bool = True  # cancel unless the agents hold all tensors
    cancel_is_final: bool = True  # reports that are sent again do not revive it


class RehearsalState(NanState):
    is_canceled = False
    released: frozenset[int] = frozenset()  # the workers that know that

    def key(self) -> int:
        return super().key() if self.outcome else hash((super().key(), self.is_canceled, self.released))


class RehearsalModel(NanModel):
    """Generates the states of a job with one rehearsal."""

    world: RehearsalWorld
    mirror_rules: RehearsalRules

    def __init__(self, world: RehearsalWorld, **rules: object) -> None:
        ParkingModel.__init__(self, world, RehearsalRules(**rules))

    def empty_state(self) -> RehearsalState:
        state = RehearsalState(self.world)
        vars(state).update(vars(super().empty_state()))
        state.budget["cancels"] = self.world.cancels
        state.budget["failed_stashes"] = self.world.failed_stashes
        return state

    def settle(self, state: RehearsalState) -> None:
        ParkingModel.settle(self, state)  # no lineage is bad, and reports are kept

    def _is_confluent(self, state: RehearsalState) -> bool:
        return len(state.ledger) > 1 and ParkingModel._is_confluent(self, state)

    # ---- the ranks ------------------------------------------------------------------------------

    def _is_at_barrier(self, worker: Worker) -> bool:
        is_due = number_of(worker) == 0 and len(worker.updates) == self.world.steps - 1
        return is_due and len(worker.log) == len(self.world.segment)

    def _repeats_barrier(self, state: RehearsalState, worker: Worker) -> bool:
        return worker.machine.worker in state.released and self._is_at_barrier(worker)

    def has_nan(self, worker: Worker) -> bool:
        """Return whether the worker signals the rehearsal, which it does like a NaN."""
        return worker.machine.worker == 0 and self._is_at_barrier(worker)

    def _posts(self, worker: Worker, plan: ReplayPlan) -> Iterator[Post]:
        if self.mirror_rules.withhold or worker.machine.phase is P.IN_BARRIER:
            return super()._posts(worker, plan)
        return ParkingModel._posts(self, worker, plan)

    def _training_thread(self, state: RehearsalState, x: int, worker: Worker) -> Iterator[Option]:
        if x in state.released:
            yield from ParkingModel._training_thread(self, state, x, worker)
            return
        is_waiting = (0, x) in state.reports
        if is_waiting and state.is_canceled and number_of(worker) == 0:
            yield f"w{x} learns of the cancellation", partial(self.release, x=x)
        yield from super()._training_thread(state, x, worker)

    def release(self, state: RehearsalState, x: int) -> None:
        state.released |= {x}

    def post(self, state: RehearsalState, worker: Worker) -> None:
        super().post(state, worker)
        if self._repeats_barrier(state, worker) and worker.machine.phase is P.IN_BARRIER:
            post = Post(len(worker.updates), SECOND_BARRIER, rank_of(worker), (worker.signal,))
            state.exchanges[0] = state.exchanges[0]._replace(posts=state.exchanges[0].posts | {post})

    def result(self, state: RehearsalState, worker: Worker, index: int) -> Result | None:
        if not self._repeats_barrier(state, worker):
            return super().result(state, worker, index)
        values = [post.value for post in state.exchanges[0].posts if post.index == SECOND_BARRIER]
        is_complete = len(values) == len(self.ranks) and self.active_plan(state, worker) is not None
        return max(values) if is_complete else None

    def report(self, state: RehearsalState, x: int) -> None:
        if state.budget["failed_stashes"]:
            state.budget["failed_stashes"] -= 1
            state.reports |= {(0, x)}
        else:
            state.shared_steps |= {len(state.worker(x).updates)}
            super().report(state, x)

    # ---- the controller -------------------------------------------------------------------------

    def _all_have_reported(self, state: RehearsalState) -> bool:
        is_over = state.is_canceled and self.mirror_rules.cancel_is_final
        return not is_over and super()._all_have_reported(state)

    def _controller(self, state: RehearsalState) -> Iterator[Option]:
        # A migration cancels the rehearsal, so its switch need not be forced.
        yield from (option for option in super()._controller(state) if "forces" not in option[0])
        if state.ledger[-1].planned and not state.is_canceled and state.rejected_in is None:
            yield "the controller cancels for the migration", self.cancel

    def _faults(self, state: RehearsalState) -> Iterator[tuple[str, str, Callable]]:
        yield from super()._faults(state)
        if state.reports and state.rejected_in is None:
            yield "cancels", "the controller CANCELS", self.cancel

    def cancel(self, state: RehearsalState) -> None:
        state.is_canceled = True

    def kill(self, state: RehearsalState, workers: tuple[int, ...]) -> None:
        if self.mirror_rules.check_stashes and not self.offers(state, 0):
            self.cancel(state)
        elif state.committed == self.world.steps:
            state.bad = "the ranks are killed with an outdated stash"
        else:
            super().kill(state, workers)


REPLICAS = RehearsalWorld(shards="aa", segment=ONE_BUCKET, mirrored=False)
SHARDS = RehearsalWorld(shards="ab", segment=UNREPLICATED.segment)
QUICK = {
    "rehearsal: replicas, a cancellation and a crash": replace(REPLICAS, cancels=1, crash=1),
    "rehearsal: replicas, failed stashes": replace(REPLICAS, failed_stashes=2),
    "rehearsal: replicas, migration": replace(REPLICAS, steps=2, plan=1),
    "rehearsal: replicas, a crash of the controller": replace(REPLICAS, partial_kills=1),
    "rehearsal: one shard, a cancellation": replace(SHARDS, cancels=1, shares_tensors=True),
}
FULL = {
    "rehearsal: one shard, a cancellation and a crash": replace(SHARDS, cancels=1, crash=1),
    "rehearsal: replicas, a cancellation and a spurious failure": replace(REPLICAS, cancels=1, flaky=1),
    "rehearsal: one shard, a crash, two steps": replace(SHARDS, steps=2, cancels=1, crash=1),
}
MUTANTS = {
    "rehearsal: withhold": Mutant(replace(SHARDS, shares_tensors=True), "no peer holds", {"withhold": False}),
    "rehearsal: check the stashes": Mutant(
        replace(REPLICAS, failed_stashes=2), "is lost although", {"check_stashes": False}
    ),
    "rehearsal: cancel for good": Mutant(
        replace(REPLICAS, cancels=1), "outdated stash", {"cancel_is_final": False}
    ),
}
SUITE = Suite(RehearsalModel, QUICK, FULL, MUTANTS)
