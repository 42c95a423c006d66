"""Simulated planned migrations: requests, sources and targets.

Mirrors the timing and failure modes of `keepstep.model_aware.recovery.migration_target`, without transferring data.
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
from keepstep.sim.cluster import api
from keepstep.sim.invariants import Content

# Phases in which parameters and optimizer state do not change.
STABLE_PHASES = WorkerPhase.RUN, WorkerPhase.IN_BARRIER
COPIES_UNTIL_TOO_LARGE = 2
MIN_POLL_S, MAX_POLL_S = 0.02, 5.0


def schedule_migrations(cluster: api.ClusterApi) -> None:
    """Schedule the scenario's migration and drain requests from a separate generator. Drained nodes are
    undrained later.
    """
    rng = Random(cluster.scenario.seed ^ 0x30FE)

    def ask(event: Event) -> None:
        if cluster.controller is not None:
            cluster.dispatch(event)
        if cluster.controller is None and isinstance(event, UndrainRequested):
            cluster.event_queue.after(1.0, partial(ask, event))  # retry until a controller is up

    for _ in range(cluster.scenario.moves):
        at_s = rng.uniform(0.5, 4.0)
        if rng.random() < 0.7:
            request: Event = MigrationRequested(
                rank=rng.randrange(cluster.scenario.world_size), reason="simulated request"
            )
        else:
            node = rng.choice(list(cluster.nodes))
            request = DrainRequested(node=node, reason="simulated request")
            cluster.event_queue.after(at_s + rng.uniform(0.1, 5.0), partial(ask, UndrainRequested(node=node)))
        cluster.event_queue.after(at_s, partial(ask, request))


def handle_migration_action(action: ServeMigration | Prepare, worker: api.WorkerApi) -> None:
    """Pass a controller action to the migration's source or target."""
    if isinstance(action, ServeMigration):
        worker.migration_source.begin(action)
    else:
        worker.migration_target.begin(action)


class VirtualMigrationSource:
    """A rank's worker in its role as the source of a migration."""

    def __init__(self, worker: api.WorkerApi) -> None:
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

    def mark_due(self) -> None:
        """Before the commit barrier, mark the switch as due if all targets hold this step's state."""
        machine, communicator = self._worker.machine, self._worker.communicator
        plan, step = machine.planned, machine.step_count
        if (
            plan is None
            or communicator is None
            or self._worker.number not in plan.donors
            or self.target is None
        ):
            return
        if self._forced:
            self._worker.handle(PlanDue(number=plan.number, step=None))
        elif self._held == step:
            holding = communicator.holding.setdefault((plan.number, step), set())
            holding.add(self._worker.number)
            if holding >= plan.donors.keys():
                self._worker.handle(PlanDue(number=plan.number, step=step))

    def after_barrier(self, passed: int) -> None:
        """After the commit barrier, give the target the gradients if all ranks switch at the end of this
        step.
        """
        plan = self._worker.machine.planned
        if plan is None or passed != plan.number or self._worker.number not in plan.donors:
            return
        target = self._worker.cluster.workers.get(self.target if self.target is not None else -1)
        if target is not None and target.machine.generation is None:
            target.migration_target.on_switch(self._worker, plan)


class VirtualMigrationTarget:
    """An idle worker in its role as a migration target. It copies the source's state until the switch."""

    def __init__(self, worker: api.WorkerApi) -> None:
        self._worker = worker
        self.rank: int | None = None
        self._epoch = 0  # incremented on each Prepare, which invalidates older callbacks
        self._source: api.WorkerApi | None = None
        self._plan: Generation | None = None
        self._held: int | None = None
        self._copied: Content = ()  # not valid state until it is adopted
        self._failed_copies = 0
        self._reported = False

    def begin(self, action: Prepare) -> None:
        worker = self._worker
        if worker.machine.phase is not WorkerPhase.IDLE:
            return
        self._epoch += 1
        self.rank, self._source = action.rank, worker.cluster.workers[action.source]
        self._held, self._failed_copies, self._reported = None, 0, False
        worker.machine.shard = worker.cluster.scenario.shards[action.rank]
        self._soon(worker.cluster.delay(0.3), self._poll, MIN_POLL_S)

    def on_plan(self, plan: Generation) -> None:
        """Restart copying for a new plan. Only a copy that starts now counts; the source waits briefly for
        it.
        """
        if self._plan is None or self._plan.number < plan.number:
            self._plan, self._held, self._failed_copies = plan, None, 0
            self._soon(0.0, self._poll, MIN_POLL_S)

    def _soon(self, delay_s: float, callback: object, *arguments: object) -> None:
        epoch = self._epoch

        def run() -> None:
            if self._epoch == epoch and self._worker.machine.phase is WorkerPhase.IDLE:
                callback(*arguments)  # type: ignore[operator]

        self._worker.cluster.later(self._worker, delay_s, run)

    def _poll(self, pause_s: float) -> None:
        """Start a copy if the source offers a step that the target does not hold yet, or else poll again."""
        source = self._source
        if source is None or not source.alive or (self._reported and self._plan is None):
            return
        serving = source.migration_source.target == self._worker.number and not source.stopped
        step = source.machine.step_count
        if not serving or source.machine.phase not in STABLE_PHASES or self._held == step:
            self._soon(pause_s, self._poll, min(2 * pause_s, MAX_POLL_S))
            return
        self._worker.content, self._held = None, None
        self._worker.handle(CopyStarted())
        lasts_s = self._worker.cluster.delay(0.06)
        self._soon(lasts_s, self._end_copy, source, source.content, step)

    def _end_copy(self, source: api.WorkerApi, content: Content, step: int) -> None:
        intact = source.alive and source.machine.phase in STABLE_PHASES and source.content == content
        if intact:
            self._held, self._failed_copies = step, 0
            self._copied = content
        else:
            self._failed_copies += 1
        if intact or self._failed_copies >= COPIES_UNTIL_TOO_LARGE:
            self._report_held(source)
        if not self._reported or self._plan is not None:
            self._soon(MIN_POLL_S, self._poll, MIN_POLL_S)

    def _report_held(self, source: api.WorkerApi) -> None:
        if self._plan is not None:
            source.migration_source.note(self._held)
        elif not self._reported:
            assert self.rank is not None
            self._reported = True
            fits = self._held is not None
            self._worker.cluster.report(
                self._worker, MigrationTargetReady(worker=self._worker.number, rank=self.rank, fits=fits)
            )

    def on_switch(self, source: api.WorkerApi, plan: Generation) -> None:
        """Apply the source's gradients when its update starts, if the target holds this step's state."""
        held, gradients = self._held, source.gradients
        self._epoch += 1
        if held is None or held != source.machine.step_count or gradients is None:
            self._soon(0.0, self._worker.handle, Interrupted(generation=plan))
            return
        self._soon(self._worker.cluster.delay(0.05), self._adopt, source, gradients, plan)

    def _adopt(self, source: api.WorkerApi, gradients: tuple[int, Content], plan: Generation) -> None:
        worker, (number, base) = self._worker, gradients
        if source.alive:  # otherwise the result of the update cannot be verified
            worker.cluster.invariants.update_applied(worker, self._copied, base)
            worker.content, worker.shard = (*self._copied, number), source.shard
            lineage = worker.cluster.invariants.lineage_of(worker.content)
            worker.cluster.log(f"w{worker.number} replays the update of w{source.number}")
            worker.handle(StateAdopted(step=len(worker.content), lineage=lineage))
        worker.handle(Interrupted(generation=plan))
