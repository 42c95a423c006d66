"""A simulated worker without tensors. It drives the production WorkerMachine as the trainer does.

Its actual state (`content`, `gradients`, `torn`) is tracked separately from what the state machine believes.
"""

from __future__ import annotations

from collections.abc import Callable

from keepstep.core.events import (
    Event,
    FailureReported,
    Progressed,
    RecoveryPlanned,
    Resumed,
    StateReceived,
    WorkerFinished,
    WorkerIdle,
)
from keepstep.core.types import Course, Generation
from keepstep.core.worker.events import (
    AbortGroups,
    ApplyUpdate,
    BarrierPassed,
    BlockEnded,
    CastVote,
    CollectiveFailed,
    Connect,
    Connected,
    CopyCompleted,
    CopyStarted,
    EnterBarrier,
    GradientsCompleted,
    Interrupted,
    Leave,
    LoadCheckpoint,
    PlanAnnounced,
    Publish,
    RebuildState,
    ReceiveState,
    RedoStep,
    ReportFailure,
    SafePointReached,
    ServeState,
    StepStarted,
    VotesCounted,
    WorkerMachineEvent,
)
from keepstep.core.worker.machine import WorkerMachine
from keepstep.core.worker.phase import WorkerPhase
from keepstep.core.worker.recovery_plan import count_votes
from keepstep.sim.cluster import api
from keepstep.sim.cluster.migration import VirtualMigrationSource, VirtualMigrationTarget
from keepstep.sim.cluster.mirrors import VirtualMirrorWriter
from keepstep.sim.cluster.nodes import published_step
from keepstep.sim.event_queue import DelayedChannel
from keepstep.sim.invariants import Content

REPEAT_S = 5.0


class VirtualWorker:
    """One simulated process on a slot of a node."""

    def __init__(self, cluster: api.ClusterApi, machine: WorkerMachine, node: str, slot: int) -> None:
        self.cluster = cluster
        self.machine = machine
        self.number = machine.worker
        self.node = node
        self.slot = slot
        self.alive = True
        self.stopped = False
        self.backlog: list[Callable[[], None]] = []
        # Incremented when the training thread changes course, which invalidates older callbacks.
        self.token = 0
        self.readiness = ""
        self.shard = ""
        self.content: Content | None = None
        self.torn = False
        self.gradients: tuple[int, Content] | None = None
        self.communicator: api.CommunicatorApi | None = None
        self.published = 0
        self.resumed_in = -1
        self.begun = -1  # the newest step that was started
        self.finished = False
        self.status: int | None = None
        self.channel = DelayedChannel(cluster.event_queue)
        self.migration_source = VirtualMigrationSource(self)
        self.migration_target = VirtualMigrationTarget(self)
        self.mirror = VirtualMirrorWriter(self)
        self.mirrored: set[Content] = set()

    def resent_reports(self) -> list[Event]:
        return self.mirror.reports()

    # ---- idle spares ----------------------------------------------------------------------------

    def reach_init(self) -> None:
        self._report_idle("warm")

    def stand_by(self) -> None:
        self.cluster.later(self, self.cluster.delay(1.0), lambda: self._report_idle("hot"))

    def _report_idle(self, readiness: str) -> None:
        if self.machine.phase is WorkerPhase.IDLE:
            self.readiness = readiness
            self.cluster.log(f"w{self.number} is idle, {readiness}")
            self.cluster.report(self, WorkerIdle(worker=self.number, readiness=readiness))

    # ---- driving the machine --------------------------------------------------------------------

    def handle(self, event: WorkerMachineEvent) -> None:
        """Step the state machine and execute its actions."""
        for action in self.machine.step(event):
            match action:
                case EnterBarrier():
                    assert self.communicator is not None
                    self.communicator.contribute(self, "gate", self.machine.step_count, action.pending)
                case ReportFailure():
                    self._report_failure(action)
                case AbortGroups():
                    self._abort_groups()
                case Connect():
                    self._connect(action.generation)
                case CastVote():
                    assert self.communicator is not None
                    self.communicator.vote(self, action.vote)
                case ApplyUpdate():
                    self._apply()
                case RedoStep():
                    self.gradients = None
                    self._next_step()
                case ReceiveState():
                    assert self.communicator is not None
                    self.communicator.receive(self, action.sources)
                case RebuildState():
                    self._schedule(0.02, self._start_rebuild)
                case ServeState():
                    assert self.communicator is not None
                    self.communicator.serve(self)
                case LoadCheckpoint():
                    # Without a live replica the controller restarts all workers. Time out if it does not.
                    self._after(
                        REPEAT_S,
                        lambda: self.handle(CollectiveFailed(reason="no response from the controller")),
                    )
                case Publish():
                    self.published = max(self.published, action.step)
                    assert self.machine.generation is not None
                    self.cluster.invariants.step_published(self.machine.generation.number, action.step)
                case Leave():
                    self.cluster.log(f"w{self.number} leaves: {action.reason}")
                    self.cluster.exit(self, 0)
        if self.alive:
            self.cluster.invariants.check(self)

    def interrupt(self, generation: Generation, ahead: bool = False) -> None:
        """Handle an announcement. `ahead` marks a planned generation, which is only entered at a commit
        barrier.
        """
        idle = self.machine.phase is WorkerPhase.IDLE
        if ahead and not idle:
            self.handle(PlanAnnounced(generation=generation))
        elif ahead:
            if self.number in generation.members:
                self.migration_target.on_plan(generation)
        else:
            if (
                idle
                and self.machine.has_state
                and generation.rank_of(self.number) != self.migration_target.rank
            ):
                self.handle(CopyStarted())  # discard the state, which belongs to another rank
            self.handle(Interrupted(generation=generation))

    def interrupt_step(self) -> None:
        """Fail the current generation at the controller's request."""
        has_failed = self.machine.phase in (WorkerPhase.ABORTING, WorkerPhase.WAIT)
        if not (has_failed or self.finished) and self.communicator is not None:
            self.saw_failure(self.communicator, self.token)

    def release(self) -> None:
        """Exit in any phase, because all ranks have finished."""
        self.cluster.exit(self, 0)

    def _report_failure(self, action: ReportFailure) -> None:
        self.cluster.log(
            f"w{self.number} reports a failure in generation {action.generation}: {action.reason}"
        )
        self.cluster.report(
            self,
            FailureReported(
                worker=self.number,
                generation=action.generation,
                reason=action.reason,
                step=self.machine.step_count,
                published=published_step(self.cluster, self),
            ),
        )
        if self.machine.phase is WorkerPhase.ABORTING:
            self._run_to_safe_point()
        self._after(REPEAT_S, self._repeat)

    def _repeat(self) -> None:
        """Repeat an unanswered failure report, which may have been lost."""
        if self.machine.phase is WorkerPhase.WAIT:
            self.handle(CollectiveFailed(reason="no response from the controller"))
        elif self.machine.phase in (WorkerPhase.ABORTING, WorkerPhase.UPDATE, WorkerPhase.ROLLING_FORWARD):
            self._after(REPEAT_S, self._repeat)

    def _abort_groups(self) -> None:
        if self.communicator is not None:
            self.communicator.leave(self)
        if self.machine.phase is WorkerPhase.ABORTING:
            self._run_to_safe_point()

    def _run_to_safe_point(self) -> None:
        self._invalidate_callbacks()
        self._schedule(0.05, lambda: self.handle(SafePointReached()))

    def _invalidate_callbacks(self) -> None:
        self.token += 1

    def _schedule(self, within_s: float, callback: Callable[[], None]) -> None:
        """Schedule the training thread's next action. It is dropped if the thread changes course first."""
        self._after(self.cluster.delay(within_s), callback)

    def _after(self, delay_s: float, callback: Callable[[], None]) -> None:
        token = self.token

        def run() -> None:
            if self.token == token:
                callback()

        self.cluster.later(self, delay_s, run)

    def _connect(self, generation: Generation) -> None:
        if self.communicator is not None:
            self.communicator.leave(self)
        self._invalidate_callbacks()
        self.migration_source.end(generation)
        rank = generation.rank_of(self.number)
        assert rank is not None
        self.machine.shard = self.cluster.scenario.shards[rank]
        self.communicator = self.cluster.communicator(generation)
        self.cluster.log(f"w{self.number} connects as rank {rank} of generation {generation.number}")
        self.communicator.arrive(self)

    def connected(self, communicator: api.CommunicatorApi) -> None:
        self._invalidate_callbacks()
        if self.machine.needs_mirror and self.mirror.is_node_unreachable(communicator.generation):
            self._after(1.0, lambda: self.connected(communicator))
            return
        if communicator.generation.fresh:
            self.content, self.torn, self.shard = (), False, self.machine.shard
        self.mirrored = set()
        if self.machine.needs_mirror:
            owner = self.mirror.owner(communicator.generation)
            self.mirrored = set(self.cluster.mirrors.look_up(self, communicator.generation, owner))
            self.machine.mirrored = tuple(map(self.cluster.invariants.lineage_of, sorted(self.mirrored)))
        self.handle(Connected(generation=communicator.generation.number))
        if self.machine.phase is WorkerPhase.RUN:
            self._next_step()

    def connect_timed_out(self, communicator: api.CommunicatorApi) -> None:
        if self.communicator is communicator and self.machine.phase is WorkerPhase.CONNECT:
            communicator.waiting.pop(self.number, None)
            self._invalidate_callbacks()
            self.handle(CollectiveFailed(reason="not all members connected in time"))

    def votes_counted(self, communicator: api.CommunicatorApi) -> None:
        self._invalidate_callbacks()
        number = communicator.generation.number
        self.handle(VotesCounted(generation=number, tally=count_votes(tuple(communicator.votes.values()))))
        plan = self.machine.recovery_plan
        if not self.alive or plan is None:
            return
        course = plan.courses[self.number]
        self.cluster.log(
            f"w{self.number} gets the recovery plan for generation {number}: {course}, {plan.reason}"
        )
        self.cluster.invariants.plan_received(self, number, plan)
        self.cluster.report(
            self,
            RecoveryPlanned(
                worker=self.number,
                generation=number,
                target=plan.target,
                course=course.value,
                reason=plan.reason,
                connect_s=0.0,
                vote_s=0.0,
                recomputed=int(course is Course.KEEP and self.begun == plan.target),
            ),
        )

    def saw_failure(self, communicator: api.CommunicatorApi, token: int) -> None:
        if self.token != token or self.communicator is not communicator:
            return
        communicator.waiting.pop(self.number, None)
        masked = self.machine.masked
        if not masked:
            self._invalidate_callbacks()
        self.handle(CollectiveFailed(reason="a connection was closed"))

    # ---- a step ---------------------------------------------------------------------------------

    def _next_step(self) -> None:
        self._schedule(0.02, self._start_step)

    def _start_step(self) -> None:
        self.begun = self.machine.step_count
        self.handle(StepStarted())
        if self.machine.step_count >= self.cluster.scenario.steps:
            self._schedule(0.01, self._complete)  # end of the loop: a final barrier without gradients
        else:
            self._schedule(0.05, self._contribute)

    def _contribute(self) -> None:
        assert self.communicator is not None
        self.communicator.contribute(self, "gradients", self.machine.step_count)

    def gradients_completed(self, communicator: api.CommunicatorApi) -> None:
        self._complete()

    def _complete(self) -> None:
        assert self.machine.generation is not None
        assert self.content is not None
        if self.machine.step_count < self.cluster.scenario.steps:
            self.gradients = (self.machine.generation.number, self.content)
            self.migration_source.mark_due()
            if self.machine.phase is WorkerPhase.RUN:
                self.mirror.log_step(self.content, self.machine.generation)
        self._invalidate_callbacks()
        self.handle(GradientsCompleted())

    def barrier_passed(self, pending: int) -> None:
        step = self.machine.step_count
        self._invalidate_callbacks()
        self.cluster.log(f"w{self.number} passes the commit barrier of step {step}")
        if step >= self.cluster.scenario.steps:
            self.finished = True
            self.handle(BarrierPassed(pending=pending))
            assert self.machine.generation is not None
            generation = self.machine.generation.number
            self.cluster.report(self, WorkerFinished(worker=self.number, step=step, generation=generation))
            self._schedule(0.05, lambda: self.cluster.exit(self, 0))
            return
        self.migration_source.after_barrier(pending)
        self.handle(BarrierPassed(pending=pending))

    def _apply(self) -> None:
        if self.machine.step_count >= self.cluster.scenario.steps:
            return
        if self.communicator is not None and self.communicator.broken and self.cluster.chance(0.2):
            communicator, token = self.communicator, self.token
            self.cluster.later(self, 0.0, lambda: self.saw_failure(communicator, token))
        self._schedule(0.02, self._update)

    def _update(self) -> None:
        """Start the optimizer update. The state is torn until the end of the step block."""
        assert self.content is not None
        assert self.gradients is not None
        number, base = self.gradients
        self.cluster.invariants.update_applied(self, self.content, base)
        self.content, self.gradients, self.torn = (*self.content, number), None, True
        self._schedule(0.02, self._end_block)

    def _end_block(self) -> None:
        self.torn = False
        rolled = self.machine.phase is WorkerPhase.ROLLING_FORWARD
        generation = self.machine.generation
        assert generation is not None
        self.handle(BlockEnded())
        step = self.machine.step_count
        self.cluster.log(
            f"w{self.number} has committed {step} steps{' by rolling forward' if rolled else ''}"
        )
        if not rolled and self.resumed_in != generation.number:
            self.resumed_in = generation.number
            self.cluster.report(self, Resumed(worker=self.number, generation=generation.number, step=step))
        if self.cluster.chance(0.5):
            published = published_step(self.cluster, self)
            self.cluster.report(
                self,
                Progressed(worker=self.number, generation=generation.number, step=step, published=published),
            )
        if self.machine.phase is WorkerPhase.RUN:
            self._invalidate_callbacks()
            self._next_step()
        elif self.machine.phase is WorkerPhase.WAIT:  # for the generation signaled at the barrier
            self._after(REPEAT_S, self._repeat)

    # ---- receiving ------------------------------------------------------------------------------

    def copy_started(self) -> None:
        self.cluster.log(f"w{self.number} receives the first byte")
        self.content, self.gradients, self.torn = None, None, True
        self.handle(CopyStarted())

    def copy_completed(self, source: api.WorkerApi) -> None:
        self._invalidate_callbacks()
        self.content, self.torn, self.shard = source.content, source.torn, source.shard
        self.cluster.log(f"w{self.number} holds verified state from w{source.number}")
        self._report_state(sources=(source.number,))

    def _start_rebuild(self) -> None:
        self.copy_started()
        self._schedule(0.05, self._finish_rebuild)

    def _finish_rebuild(self) -> None:
        generation, plan = self.machine.generation, self.machine.recovery_plan
        assert generation is not None and plan is not None
        self._invalidate_callbacks()
        for content, node in self.cluster.mirrors.look_up(
            self, generation, self.mirror.owner(generation)
        ).items():
            if self.cluster.invariants.lineage_of(content) == plan.lineage:
                self.content, self.torn, self.shard = content, False, self.machine.shard
                self.cluster.log(f"w{self.number} has rebuilt its state from the mirror on {node}")
                self._report_state(mirror=node)
                return
        self.handle(CollectiveFailed(reason="the mirror is gone"))

    def _report_state(self, sources: tuple[int, ...] = (), mirror: str = "") -> None:
        self.handle(CopyCompleted())
        generation = self.machine.generation
        assert generation is not None
        self.cluster.report(
            self,
            StateReceived(
                worker=self.number,
                generation=generation.number,
                transfer_s=0.0,
                bytes=0,
                sources=sources,
                mirror=mirror,
            ),
        )
        if self.machine.phase is WorkerPhase.RUN:
            self._next_step()
