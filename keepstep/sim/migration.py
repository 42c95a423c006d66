"""Simulated planned migrations: requests, sources and targets.

Mirrors the timing and failure modes of `keepstep.trainer.migration`, without transferring data.
"""

from __future__ import annotations

from functools import partial
from random import Random

from keepstep.core.actions import Prepare, ServeMigration
from keepstep.core.events import (
    DrainRequested,
    Event,
    MigrationRequested,
    MigrationSourceReady,
    MigrationTargetReady,
    UndrainRequested,
)
from keepstep.core.types import Generation
from keepstep.core.worker.events import CopyStarted, Interrupted, PlanDue, StateAdopted
from keepstep.core.worker.phase import WorkerPhase
from keepstep.sim import api
from keepstep.sim.invariants import Content

STANDS_STILL = (
    WorkerPhase.RUN,
    WorkerPhase.GATE,
)  # phases in which parameters and optimizer state do not change
COPIES_UNTIL_TOO_LARGE = 2
FIRST_LOOK_S, LAST_LOOK_S = 0.02, 5.0


def ask_for_moves(cluster: api.Cluster) -> None:
    """Schedule the scenario's migration and drain requests from a separate generator. Drained nodes are
    undrained later.
    """
    rng = Random(cluster.story.seed ^ 0x30FE)

    def ask(event: Event) -> None:
        if cluster.controller is not None:
            cluster.hear(event)
        if cluster.controller is None and isinstance(event, UndrainRequested):
            cluster.agenda.after(1.0, partial(ask, event))  # retry until a controller is up

    for _ in range(cluster.story.moves):
        at_s = rng.uniform(0.5, 4.0)
        if rng.random() < 0.7:
            wish: Event = MigrationRequested(
                rank=rng.randrange(cluster.story.world_size), reason="simulated request"
            )
        else:
            node = rng.choice(list(cluster.nodes))
            wish = DrainRequested(node=node, reason="simulated request")
            cluster.agenda.after(at_s + rng.uniform(0.1, 5.0), partial(ask, UndrainRequested(node=node)))
        cluster.agenda.after(at_s, partial(ask, wish))


def take_order(action: ServeMigration | Prepare, worker: api.Worker) -> None:
    """Pass a controller action to the migration's source or target."""
    if isinstance(action, ServeMigration):
        worker.lending.begin(action)
    else:
        worker.following.begin(action)


class Lending:
    """A rank's worker in its role as the source of a migration."""

    def __init__(self, worker: api.Worker) -> None:
        self._worker = worker
        self.target: int | None = None
        self._held: int | None = None  # the step whose state the target reports holding
        self._forced = False

    def begin(self, action: ServeMigration) -> None:
        if self._worker.machine.generation is not None:
            if action.target != self.target:
                self.target, self._held, self._forced = action.target, None, False
            ready = MigrationSourceReady(worker=self._worker.number, target=action.target, address="here")
            self._worker.cluster.report(self._worker, ready)

    def end(self, entered: Generation) -> None:
        """Cancel the migration, unless the entered generation is the one planned for it."""
        if not (entered.planned and self._worker.number in entered.donors):
            self.target, self._held, self._forced = None, None, False

    def note(self, held: int | None) -> None:
        self._held, self._forced = held, held is None

    def tell_due(self) -> None:
        """Before the commit barrier, mark the switch as due if all targets hold this step's state."""
        machine, room = self._worker.machine, self._worker.room
        plan, step = machine.planned, machine.step_count
        if plan is None or room is None or self._worker.number not in plan.donors or self.target is None:
            return
        if self._forced:
            self._worker.take(PlanDue(number=plan.number, step=None))
        elif self._held == step:
            holding = room.holding.setdefault((plan.number, step), set())
            holding.add(self._worker.number)
            if holding >= plan.donors.keys():
                self._worker.take(PlanDue(number=plan.number, step=step))

    def after_gate(self, passed: int) -> None:
        """After the commit barrier, give the target the gradients if all ranks switch at the end of this
        step.
        """
        plan = self._worker.machine.planned
        if plan is None or passed != plan.number or self._worker.number not in plan.donors:
            return
        target = self._worker.cluster.workers.get(self.target if self.target is not None else -1)
        if target is not None and target.machine.generation is None:
            target.following.hear_switch(self._worker, plan)


class Following:
    """An idle worker in its role as a migration target. It copies the source's state until the switch."""

    def __init__(self, worker: api.Worker) -> None:
        self._worker = worker
        self.rank: int | None = None
        self._turn = 0  # incremented on each Prepare, which invalidates older callbacks
        self._source: api.Worker | None = None
        self._plan: Generation | None = None
        self._held: int | None = None
        self._copied: Content = ()  # not valid state until it is adopted
        self._failed_copies = 0
        self._told = False

    def begin(self, action: Prepare) -> None:
        worker = self._worker
        if worker.machine.phase is not WorkerPhase.PARKED:
            return
        self._turn += 1
        self.rank, self._source = action.rank, worker.cluster.workers[action.source]
        self._held, self._failed_copies, self._told = None, 0, False
        worker.machine.shard = worker.cluster.story.shards[action.rank]
        self._soon(worker.cluster.delay(0.3), self._look, FIRST_LOOK_S)

    def hear_plan(self, plan: Generation) -> None:
        """Restart copying for a new plan. Only a copy that starts now counts; the source waits briefly for
        it.
        """
        if self._plan is None or self._plan.number < plan.number:
            self._plan, self._held, self._failed_copies = plan, None, 0
            self._soon(0.0, self._look, FIRST_LOOK_S)

    def _soon(self, delay_s: float, errand: object, *arguments: object) -> None:
        turn = self._turn

        def run() -> None:
            if self._turn == turn and self._worker.machine.phase is WorkerPhase.PARKED:
                errand(*arguments)  # type: ignore[operator]

        self._worker.cluster.later(self._worker, delay_s, run)

    def _look(self, pause_s: float) -> None:
        """Start a copy if the source offers a step that the target does not hold yet, or else poll again."""
        source = self._source
        if source is None or not source.alive or (self._told and self._plan is None):
            return
        lends = source.lending.target == self._worker.number and not source.stopped
        step = source.machine.step_count
        if not lends or source.machine.phase not in STANDS_STILL or self._held == step:
            self._soon(pause_s, self._look, min(2 * pause_s, LAST_LOOK_S))
            return
        self._worker.content, self._held = None, None
        self._worker.take(CopyStarted())
        lasts_s = self._worker.cluster.delay(0.06)
        self._soon(lasts_s, self._end_copy, source, source.content, step)

    def _end_copy(self, source: api.Worker, content: Content, step: int) -> None:
        whole = source.alive and source.machine.phase in STANDS_STILL and source.content == content
        if whole:
            self._held, self._failed_copies = step, 0
            self._copied = content
        else:
            self._failed_copies += 1
        if whole or self._failed_copies >= COPIES_UNTIL_TOO_LARGE:
            self._say_held(source)
        if not self._told or self._plan is not None:
            self._soon(FIRST_LOOK_S, self._look, FIRST_LOOK_S)

    def _say_held(self, source: api.Worker) -> None:
        if self._plan is not None:
            source.lending.note(self._held)
        elif not self._told:
            assert self.rank is not None
            self._told = True
            fits = self._held is not None
            self._worker.cluster.report(
                self._worker, MigrationTargetReady(worker=self._worker.number, rank=self.rank, fits=fits)
            )

    def hear_switch(self, source: api.Worker, plan: Generation) -> None:
        """Apply the source's gradients when its update starts, if the target holds this step's state."""
        held, gradients = self._held, source.gradients
        self._turn += 1
        if held is None or held != source.machine.step_count or gradients is None:
            self._soon(0.0, self._worker.take, Interrupted(generation=plan))
            return
        self._soon(self._worker.cluster.delay(0.05), self._adopt, source, gradients, plan)

    def _adopt(self, source: api.Worker, gradients: tuple[int, Content], plan: Generation) -> None:
        worker, (number, base) = self._worker, gradients
        if source.alive:  # otherwise the result of the update cannot be verified
            worker.cluster.invariants.update_applied(worker, self._copied, base)
            worker.content, worker.shard = (*self._copied, number), source.shard
            lineage = worker.cluster.invariants.lineage_of(worker.content)
            worker.cluster.tell(f"w{worker.number} replays the update of w{source.number}")
            worker.take(StateAdopted(step=len(worker.content), lineage=lineage))
        worker.take(Interrupted(generation=plan))
