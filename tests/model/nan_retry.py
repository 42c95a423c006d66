"""Adds `--on-nan retry` to the model of transparent mode.

Worker 0 contributes NaN in the last step, and no other worker does. The sum reaches all replicas, but of a shard group
only the last rank. The added invariants: no worker has the lineage of such gradients, and the NaN never counts as
having recurred.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial

from keepstep.core.job.retries.nan import was_repeated
from keepstep.core.worker.phase import WorkerPhase as P
from keepstep.core.worker.replay_plan import ReplayPlan
from tests.model.mirrors.parking import Parked, ParkingModel, ParkingRules, ParkingState, ParkingWorld
from tests.model.mirrors.store import History
from tests.model.mirrors.transparent import history_of
from tests.model.suite import Mutant, Suite
from tests.model.transparent.collectives import number_of, rank_of
from tests.model.transparent.model import Option
from tests.model.transparent.world import ONE_BUCKET, Post, Worker
from tests.model.transparent.worlds import UNREPLICATED

NAN_SIGNAL = 1000  # above every planned generation


@dataclass(frozen=True, kw_only=True)
class NanWorld(ParkingWorld):
    """A world in which the controller crashes `partial_kills` times after it has killed only the first rank."""

    nodes: int = 0
    partial_kills: int = 0


@dataclass(frozen=True, kw_only=True)
class NanRules(ParkingRules):
    """The rules of the retry. A mutant disables one."""

    withhold: bool = True  # gradients with NaN get no snapshot, no mirror entry and no place in a vote
    obey_signal: bool = True  # a rank with finite gradients does not commit either
    stash_first: bool = True  # a rank reports only once an agent holds its tensors
    was_repeated: Callable[..., bool] = was_repeated


class NanState(ParkingState):
    reports: frozenset[tuple[int, int]] = frozenset()  # (generation, worker)
    bad_lineages: frozenset[str] = frozenset()
    rejected_in: int | None = None  # the generation whose ranks the controller has last decided to kill

    def key(self) -> int:
        own = (self.reports, self.bad_lineages, self.rejected_in)
        return super().key() if self.outcome else hash((super().key(), own))


class NanModel(ParkingModel):
    """Generates the states of a job with one transient NaN."""

    world: NanWorld
    mirror_rules: NanRules

    def __init__(self, world: NanWorld, **rules: object) -> None:
        super().__init__(world, NanRules(**rules))

    def empty_state(self) -> NanState:
        state = NanState(self.world)
        vars(state).update(vars(super().empty_state()))
        state.budget["partial_kills"] = self.world.partial_kills
        return state

    def _is_confluent(self, state: NanState) -> bool:
        return state.workers[0] is None and not state.reports and super()._is_confluent(state)

    # ---- the ranks ------------------------------------------------------------------------------

    def has_nan(self, worker: Worker) -> bool:
        segment = self.world.segment
        if len(worker.updates) != self.world.steps - 1 or len(worker.log) < len(segment):
            return False
        return 0 in worker.log[-1] and (segment[-1].equal or rank_of(worker) == self.ranks[-1])

    def _training_thread(self, state: NanState, x: int, worker: Worker) -> Iterator[Option]:
        if (number_of(worker), x) in state.reports:
            return
        if not (self.has_nan(worker) and worker.machine.phase is P.RUN and self.mirror_rules.withhold):
            yield from super()._training_thread(state, x, worker)
        elif self.result(state, worker, len(worker.log)) is not None:
            yield f"w{x} leaves the barrier with NaN", partial(self.report, x=x)

    def _posts(self, worker: Worker, plan: ReplayPlan) -> Iterator[Post]:
        barrier = len(worker.log)
        has_nan = self.has_nan(worker)
        yield from (post for post in super()._posts(worker, plan) if not (has_nan and post.index == barrier))
        if has_nan:
            yield Post(len(worker.updates), barrier, rank_of(worker), (NAN_SIGNAL,))

    def settle(self, state: NanState) -> None:
        super().settle(state)
        for _, worker in state.live():
            if self.has_nan(worker) and self.active_plan(state, worker) is not None:
                state.bad_lineages |= {worker.machine.next_lineage.digest}
        current = {(number_of(worker), x) for x, worker in state.live()}
        newest = state.ledger[-1].number
        state.reports = frozenset(seen for seen in state.reports if seen in current or seen[0] == newest)

    def leave_barrier(self, state: NanState, x: int, signal: int) -> None:
        if signal != NAN_SIGNAL:
            super().leave_barrier(state, x, signal)
        elif self.mirror_rules.obey_signal:
            self.report(state, x)
        else:
            super().leave_barrier(state, x, 0)

    def report(self, state: NanState, x: int) -> None:
        worker = state.worker(x)
        if self.mirror_rules.stash_first and not self.is_stored(state, worker):
            state.park(rank_of(worker), Parked(history_of(worker), history_of(worker)))
        state.reports |= {(number_of(worker), x)}

    def offers(self, state: NanState, rank: int) -> list[History]:
        if self.world.mirrored:
            return super().offers(state, rank)
        return sorted({parked.index for parked in state.parked if parked.index is not None})

    # ---- the controller -------------------------------------------------------------------------

    def _all_have_reported(self, state: NanState) -> bool:
        newest = state.ledger[-1]
        has_survivor = any(state.workers[x] for x in newest.ranks)
        return has_survivor and all((newest.number, x) in state.reports for x in newest.ranks)

    def _controller(self, state: NanState) -> Iterator[Option]:
        newest = state.ledger[-1]
        restarted = () if state.rejected_in is None else state.ledger[state.rejected_in].ranks
        for label, effect in super()._controller(state):
            # The controller knows whom it has killed, so one generation replaces them all.
            new = getattr(effect, "keywords", {}).get("generation")
            if new is None or not any(x in restarted and state.workers[x] is None for x in new.ranks):
                yield label, effect
        if self._all_have_reported(state):
            yield "the controller restarts all ranks", partial(self.kill, workers=newest.ranks)
        if newest.number not in state.announced and state.reports:
            yield f"the controller forces g{newest.number}", self.announce

    def _faults(self, state: NanState) -> Iterator[tuple[str, str, Callable]]:
        yield from super()._faults(state)
        for x, _ in state.live()[1:]:  # the NaN makes the ranks differ
            yield "crash", f"CRASH w{x}", partial(self.crash, x=x)
        if self._all_have_reported(state):
            kill_first = partial(self.kill, workers=state.ledger[-1].ranks[:1])
            yield "partial_kills", "the CONTROLLER crashes between two kills", kill_first

    def kill(self, state: NanState, workers: tuple[int, ...]) -> None:
        if state.rejected_in is not None and self.mirror_rules.was_repeated(state.ledger, state.rejected_in):
            state.bad = "a transient NaN ends the job"
        state.rejected_in = state.ledger[-1].number
        self.retire(state)
        for x in workers:
            state.workers[x] = None

    # ---- invariants -----------------------------------------------------------------------------

    def violation(self, state: NanState) -> str:
        for x, worker in state.live():
            if worker.machine.lineage.digest in state.bad_lineages:
                return f"w{x} has committed a step with NaN"
        return super().violation(state)


REPLICAS = NanWorld(shards="aa", segment=ONE_BUCKET, mirrored=False)
SHARDS = NanWorld(shards="ab", segment=UNREPLICATED.segment)
QUICK = {
    "NaN: replicas, a crash": replace(REPLICAS, steps=2, crash=1),
    "NaN: replicas, a spurious failure": replace(REPLICAS, flaky=1),
    "NaN: replicas, migration": replace(REPLICAS, steps=2, plan=1),
    "NaN: one shard, a crash": replace(SHARDS, crash=1),
    "NaN: replicas, a crash of a rank and of the controller": replace(REPLICAS, crash=1, partial_kills=1),
}
FULL = {
    "NaN: one shard, a crash, two steps": replace(SHARDS, steps=2, crash=1),
}
MUTANTS = {
    "NaN: withhold": Mutant(SHARDS, "has committed a step with NaN", {"withhold": False}),
    "NaN: obey the signal": Mutant(SHARDS, "has committed a step with NaN", {"obey_signal": False}),
    "NaN: stash first": Mutant(REPLICAS, "is lost although", {"stash_first": False}),
    "NaN: only new workers": Mutant(
        replace(REPLICAS, partial_kills=1),
        "a transient NaN ends the job",
        {"was_repeated": lambda generations, rejected_in: len(generations) > rejected_in + 1},
    ),
}
SUITE = Suite(NanModel, QUICK, FULL, MUTANTS)
