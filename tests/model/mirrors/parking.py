"""Adds the loss of a node, and the survivors' parked tensors, to the model of transparent mode with mirrors.

A node takes one rank's worker and the next rank's mirror with it. That rank is exposed until it has parked its
tensors or has a new mirror, and again when it trains past what it parked. No recovery may lose a committed step
unless an exposed rank has crashed.

Before the vote, the survivors exchange reports, and may roll or restart. After the loss of one worker or node, no
restart may wait for the vote, except in the cases that set `may_restart_late`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from keepstep.core.ranks import changed_ranks
from keepstep.core.types import Generation, Vote
from keepstep.core.worker.events import PeerCommitted
from keepstep.core.worker.phase import WorkerPhase
from keepstep.core.worker.replay_plan import compute_replay_plan, must_restart
from keepstep.core.worker.takeover import KeepState, Restart, SurvivorReport
from tests.model.mirrors.store import History, Store
from tests.model.mirrors.transparent import (
    MirroredState,
    TransparentMirrorModel,
    TransparentMirrorRules,
    history_of,
    lineage_after,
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
        shares_tensors: Mirrors leave out tensors that peers hold.
        has_unusable_logs: A rank that has launched a collective makes all ranks restart after the first vote.
    """

    nodes: int = 1
    mirrored: bool = True
    is_young: bool = False
    shares_tensors: bool = False
    has_unusable_logs: bool = False


@dataclass(frozen=True, kw_only=True)
class ParkingRules(TransparentMirrorRules):
    """The rules of parking. A mutant disables one."""

    index_last: bool = True  # list parked tensors only when all are stored
    share_captured: bool = (
        True  # also leave the shared tensors of an update that is logged, but not committed
    )
    keep_parked: bool = True  # keep them after the successor has read them


class Parked(NamedTuple):
    """What a rank's own agent holds. A lookup sees only the `index`."""

    index: History | None = None
    tensors: History | None = None


class ParkingState(MirroredState):
    parked: tuple[Parked, ...]  # by rank
    exposed: frozenset[int] = frozenset()
    last_copy_lost = False
    may_restart_late = False
    shared_steps: frozenset[int] = frozenset()  # whose shared tensors a worker has left with its agent

    def key(self) -> int:
        own = (self.parked, self.exposed, self.last_copy_lost, self.may_restart_late, self.shared_steps)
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
        world = self.world
        has_one_loss = world.crash + world.nodes == 1 and not (world.flaky or world.plan)
        state.may_restart_late = not has_one_loss or world.is_young or world.has_unusable_logs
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

    def is_outcome_open(self, state: ParkingState) -> bool:
        """Return whether the survivors of the only lost node cannot tell if its rank has passed the barrier.

        All of them must have entered it, and that rank's mirror must hold both their step and the next.
        """
        survivors = [worker for _, worker in state.live() if worker.machine.has_state]
        if any(worker.machine.attempt is None for worker in survivors):
            return False
        (rank,) = changed_ranks(state.ledger[0].ranks, state.ledger[1].ranks)
        steps = {len(worker.updates) for worker in survivors}
        offered = set(map(len, self.offers(state, rank)))
        return len(steps) == 1 and all({step, step + 1} <= offered for step in steps)

    def _holders(self, state: ParkingState, rank: int) -> list[Worker]:
        shard = self.world.shards[rank]
        return [w for _, w in state.live() if w.machine.shard == shard and w.machine.has_state]

    # ---- before the vote ------------------------------------------------------------------------

    def settle(self, state: ParkingState) -> None:
        super().settle(state)
        for x, worker in state.live():
            if worker.settled != number_of(worker) and self.active_plan(state, worker) is not None:
                state.change(x, settled=number_of(worker), has_voted=False)

    def _recovery_thread(self, state: ParkingState, x: int, worker: Worker) -> Iterator[Option]:
        if worker.stage == "parking":
            yield f"w{x} has parked its tensors", partial(self.finish_parking, x=x)
            return
        yield from super()._recovery_thread(state, x, worker)
        if worker.round is not None and worker.machine.phase is WorkerPhase.CONNECT:
            yield from self._after_reports(state, x, worker)

    def connect(self, state: ParkingState, x: int, generation: Generation) -> None:
        """Report to the other survivors, as `transparent/takeover/survivors.py` does."""
        state.change(x, round=None, serving=False)
        worker, number = state.worker(x), generation.number
        if x in generation.ranks and (worker.settled is not None or worker.has_voted):
            own = self._replaced(state, worker)
            if state.exchanges[number].replaced is None:
                state.exchanges[number] = state.exchanges[number]._replace(replaced=own)
            agreed = state.exchanges[number].replaced
            if agreed and rank_of(worker) not in agreed:
                self._send(state, x, 0, self._report(state, worker) if own == agreed else None)
                if own == agreed:
                    return
        self.join_vote(state, x)

    def join_vote(self, state: ParkingState, x: int) -> None:
        state.change(x, round=None)
        super().connect(state, x, state.worker(x).machine.generation)

    def vote(self, state: ParkingState, number: int, vote: Vote) -> None:
        super().vote(state, number, vote)
        members = state.ledger[number].members
        if len(state.exchanges[number].votes) == len(members):
            state.exchanges[number] = state.exchanges[number]._replace(replaced=None, reports=frozenset())
            for x, worker in state.live():
                if x in members and worker.settled is None and number_of(worker) == number:
                    state.change(x, has_voted=True)

    def _replaced(self, state: ParkingState, worker: Worker) -> frozenset[int]:
        machine = worker.machine
        settled = machine.generation if worker.settled is None else state.ledger[worker.settled]
        return frozenset(
            self.takeover.replaced_ranks(machine.generation, settled, needs_mirror=machine.needs_mirror)
        )

    def _report(self, state: ParkingState, worker: Worker) -> SurvivorReport:
        machine, rank, replaced = worker.machine, rank_of(worker), self._replaced(state, worker)
        log = self.log_state(rank, len(worker.updates), self.reported(worker))
        pending = machine.attempt and machine.lineage.extend(machine.attempt).digest
        index = [other for other in self.ranks if other not in replaced].index(rank)
        looks = pending and self.world.mirrored and index < len(replaced)
        found = self._offered_digests(state, sorted(replaced)[index]) if looks else ()
        return SurvivorReport(
            lineage=machine.lineage.digest,
            next_lineage=pending,
            wants_restart=self.takeover.wants_early_restart(
                must_restart=must_restart(log, self.members, replaced),
                snapshot_has_sets=lambda: not self.world.is_young or bool(worker.updates),
            ),
            saw_lost_rank_behind=machine.lineage.digest in found and pending not in found,
        )

    def _offered_digests(self, state: ParkingState, rank: int) -> set[str]:
        return {lineage_after(history).digest for history in self.offers(state, rank)}

    def _send(self, state: ParkingState, x: int, round: int, report: SurvivorReport | None) -> None:
        number = number_of(state.worker(x))
        exchange = state.exchanges[number]
        state.exchanges[number] = exchange._replace(reports=exchange.reports | {(round, x, report)})
        state.change(x, round=round)
        if self.world.nodes and not state.may_restart_late:
            state.may_restart_late = self.is_outcome_open(state)

    def _after_reports(self, state: ParkingState, x: int, worker: Worker) -> Iterator[Option]:
        exchange = state.exchanges[number_of(worker)]
        reports = {y: report for round, y, report in exchange.reports if round == worker.round}
        if len(reports) < len(self.ranks) - len(exchange.replaced):
            return
        action = None
        if None not in reports.values():
            action = self.takeover.before_vote(
                reports[x],
                list(reports.values()),
                job_has_mirrors=self.world.mirrored,
                mirror_has_gradients=lambda: (
                    reports[x].next_lineage in self._offered_digests(state, rank_of(worker))
                ),
            )
        if isinstance(action, self.takeover.KeepState):
            yield from self._early_restarts(state, x, action)
        elif action is not None and worker.round + 1 < self.takeover.REPORT_ROUNDS:
            yield f"w{x} reports again", partial(self.report_again, x=x, rolls=action.rolls)
        else:
            yield f"w{x} stays for the vote", partial(self.join_vote, x=x)

    def report_again(self, state: ParkingState, x: int, *, rolls: bool) -> None:
        if rolls:
            self.check_early_roll(state, x)
            if state.bad:
                return
            self.dispatch(state, x, PeerCommitted(generation=number_of(state.worker(x))))
            self.update(state, x)
        self._send(state, x, state.worker(x).round + 1, self._report(state, state.worker(x)))

    def _early_restarts(self, state: ParkingState, x: int, action: KeepState) -> Iterator[Option]:
        """Yield the outcomes of a stash before the vote. It can fail, and so can the lookup that follows it."""
        worker = state.worker(x)
        parks = self.writes_stash(state, worker, action)
        if self.takeover.after_early_stash(is_stored=parks or self.is_stored(state, worker)):
            yield f"w{x} restarts before the vote", partial(self.restart_early, x=x, parks=parks)
        else:
            yield f"w{x} stays for the vote", partial(self.join_vote, x=x)
        yield f"the stash of w{x} fails", partial(self.fail_stash, x=x)

    def fail_stash(self, state: ParkingState, x: int) -> None:
        state.may_restart_late = True
        if self.takeover.after_early_stash(is_stored=False):
            self.restart_early(state, x, parks=False)
        else:
            self.join_vote(state, x)

    def restart_early(self, state: ParkingState, x: int, *, parks: bool) -> None:
        self.check_early_restart(state, x, state.worker(x).machine.generation)
        self.leave_shared_tensors(state, x)
        if parks:
            self.begin_parking(state, x)
        else:
            state.workers[x] = None

    # ---- parking --------------------------------------------------------------------------------

    def leave_shared_tensors(self, state: ParkingState, x: int) -> None:
        if self.world.shares_tensors:
            worker = state.worker(x)
            state.shared_steps |= {len(worker.updates)}
            if worker.stored and self.mirror_rules.share_captured:
                state.shared_steps |= {len(worker.updates) + 1}

    def restart(self, state: ParkingState, x: int, action: Restart) -> None:
        worker = state.worker(x)
        parks = (
            action.keep_state is not None
            and self.writes_stash(state, worker, action.keep_state)
            and self.is_admitted(state, worker)
        )
        if not state.may_restart_late:
            state.bad = f"w{x} has had to wait for the warm-up before its restart"
        if action.keep_state is not None and not worker.machine.has_state:
            state.bad = f"w{x} stashes although it has no state"
            return
        self.check_stash(state, worker, parks=parks)
        self.leave_shared_tensors(state, x)
        if parks:
            self.check_restart(state, worker)
            self.begin_parking(state, x)
        else:
            super().restart(state, x, action)

    def has_own_mirror(self, worker: Worker) -> bool:
        return self.world.mirrored

    def writes_stash(self, state: ParkingState, worker: Worker, action: KeepState) -> bool:
        must_stash = self.takeover.must_stash(action, is_mirrored=self.has_own_mirror(worker))
        return must_stash and not self.is_stored(state, worker)

    def is_stored(self, state: ParkingState, worker: Worker) -> bool:
        return history_of(worker) in self.offers(state, _held_rank(worker))

    def is_admitted(self, state: ParkingState, worker: Worker) -> bool:
        """Return whether the agent accepts the worker's stash. Replicas without mirrors may share one, and its key."""
        return self.world.mirrored or not self.is_replica_parking(state, worker)

    def is_replica_parking(self, state: ParkingState, worker: Worker) -> bool:
        return any(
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

    def check_early_roll(self, state: ParkingState, x: int) -> None:
        """Check that the step is committed, and that a recovery without restarts is left to the vote."""
        worker = state.worker(x)
        if len(worker.updates) == state.committed:
            state.bad = f"w{x} applies an update that is not committed"
        elif not any(report.wants_restart for _, _, report in state.exchanges[number_of(worker)].reports):
            state.bad = f"w{x} rolls early although no rank restarts"

    def check_early_restart(self, state: ParkingState, x: int, new: Generation) -> None:
        """Check that the vote would restart the worker too, and that there is a warm-up to overlap with."""
        step = len(state.worker(x).updates)
        successors = {y for old in state.ledger if (y := old.ranks[new.rank_of(x)]) > x}
        workers = [state.workers[y] for y in new.ranks]
        logs = [
            self.log_state(rank, step, self.reported(other) if other and len(other.updates) == step else 0)
            for rank, other in enumerate(workers)
        ]
        if x not in new.ranks or new.rank_of(x) not in compute_replay_plan(logs, self.members).restart:
            state.bad = f"w{x} restarts early although the vote would not restart it"
        elif any(record.step > step for y in successors for record in state.records[y]):
            state.bad = f"w{x} restarts early with outdated state"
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
        if replica_stays and parks and not self.has_own_mirror(worker):
            state.bad = f"w{x} stashes although a replica stays"
        if replica_stays and relies_on_replica and self.has_own_mirror(worker):
            state.bad = f"w{x} leaves the tensors that only its mirror had to a replica"
        if not replica_stays and relies_on_replica and None in replica_ranks:
            state.bad = f"w{x} leaves its shard to a donor, whose node may be about to go"

    def check_loss(self, state: ParkingState, number: int, target: int | None) -> None:
        has_peer = any(vote.step is not None for vote in state.exchanges[number].votes)
        if self.world.shares_tensors and not has_peer and target not in state.shared_steps:
            state.bad = f"no peer holds the shared tensors of step {target}"
        if not state.last_copy_lost:
            super().check_loss(state, number, target)
