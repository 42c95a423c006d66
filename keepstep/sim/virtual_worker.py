"""A simulated worker without tensors. It drives the production WorkerMachine as the trainer does.

Its actual state (`content`, `gradients`, `torn`) is tracked separately from what the state machine believes.
"""

from __future__ import annotations

from collections.abc import Callable

from keepstep.core.events import (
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
    ApplyUpdate,
    BlockEnded,
    CastVote,
    CollectiveFailed,
    Complain,
    Connect,
    Connected,
    CopyCompleted,
    CopyStarted,
    CutGroups,
    EnterGate,
    GatePassed,
    GradientsCompleted,
    Interrupted,
    Leave,
    LoadCheckpoint,
    PlanAnnounced,
    Publish,
    ReceiveState,
    RedoStep,
    SafePointReached,
    ServeState,
    StepStarted,
    VotesCounted,
    WorkerEvent,
)
from keepstep.core.worker.machine import WorkerMachine
from keepstep.core.worker.phase import WorkerPhase
from keepstep.sim import api
from keepstep.sim.event_queue import Channel
from keepstep.sim.invariants import Content
from keepstep.sim.migration import Following, Lending
from keepstep.sim.nodes import page_published

REPEAT_S = 5.0


class VirtualWorker:
    """One simulated process on a slot of a node."""

    def __init__(self, cluster: api.Cluster, machine: WorkerMachine, node: str, slot: int) -> None:
        self.cluster = cluster
        self.machine = machine
        self.number = machine.worker
        self.node = node
        self.slot = slot
        self.alive = True
        self.stopped = False
        self.backlog: list[Callable[[], None]] = []
        self.token = (
            0  # incremented when the training thread changes course, which invalidates older callbacks
        )
        self.readiness = ""
        self.shard = ""
        self.content: Content | None = None
        self.torn = False
        self.gradients: tuple[int, Content] | None = None
        self.room: api.Room | None = None
        self.published = 0
        self.resumed_in = -1
        self.begun = -1  # the newest step that was started
        self.finished = False
        self.status: int | None = None
        self.channel = Channel(cluster.agenda)
        self.lending = Lending(self)
        self.following = Following(self)

    # ---- idle spares ----------------------------------------------------------------------------

    def reach_init(self) -> None:
        self._park("warm")

    def stand_by(self) -> None:
        self.cluster.later(self, self.cluster.delay(1.0), lambda: self._park("hot"))

    def _park(self, readiness: str) -> None:
        if self.machine.phase is WorkerPhase.PARKED:
            self.readiness = readiness
            self.cluster.tell(f"w{self.number} is idle, {readiness}")
            self.cluster.report(self, WorkerIdle(worker=self.number, readiness=readiness))

    # ---- driving the machine --------------------------------------------------------------------

    def take(self, event: WorkerEvent) -> None:
        """Step the state machine and execute its actions."""
        for action in self.machine.step(event):
            match action:
                case EnterGate():
                    assert self.room is not None
                    self.room.contribute(self, "gate", self.machine.step_count, action.pending)
                case Complain():
                    self._complain(action)
                case CutGroups():
                    self._cut()
                case Connect():
                    self._connect(action.generation)
                case CastVote():
                    assert self.room is not None
                    self.room.vote(self, action.vote)
                case ApplyUpdate():
                    self._apply()
                case RedoStep():
                    self.gradients = None
                    self._next_step()
                case ReceiveState():
                    assert self.room is not None
                    self.room.receive(self, action.sources)
                case ServeState():
                    assert self.room is not None
                    self.room.serve(self)
                case LoadCheckpoint():
                    # Without a live replica the controller restarts all workers. Time out if it does not.
                    self._after(
                        REPEAT_S,
                        lambda: self.take(CollectiveFailed(reason="no response from the controller")),
                    )
                case Publish():
                    self.published = max(self.published, action.step)
                    assert self.machine.generation is not None
                    self.cluster.invariants.step_published(self.machine.generation.number, action.step)
                case Leave():
                    self.cluster.tell(f"w{self.number} leaves: {action.reason}")
                    self.cluster.exit(self, 0)
        if self.alive:
            self.cluster.invariants.check(self)

    def interrupt(self, generation: Generation, ahead: bool = False) -> None:
        """Handle an announcement. `ahead` marks a planned generation, which is only entered at a commit
        barrier.
        """
        parked = self.machine.phase is WorkerPhase.PARKED
        if ahead and not parked:
            self.take(PlanAnnounced(generation=generation))
        elif ahead:
            if self.number in generation.members:
                self.following.hear_plan(generation)
        else:
            if parked and self.machine.has_state and generation.rank_of(self.number) != self.following.rank:
                self.take(CopyStarted())  # discard the state, which belongs to another rank
            self.take(Interrupted(generation=generation))

    def release(self) -> None:
        """Exit in any phase, because all ranks have finished."""
        self.cluster.exit(self, 0)

    def _complain(self, action: Complain) -> None:
        self.cluster.tell(
            f"w{self.number} reports a failure in generation {action.generation}: {action.reason}"
        )
        self.cluster.report(
            self,
            FailureReported(
                worker=self.number,
                generation=action.generation,
                reason=action.reason,
                step=self.machine.step_count,
                published=page_published(self.cluster, self),
            ),
        )
        if self.machine.phase is WorkerPhase.TURN:
            self._run_on_with_rubbish()
        self._after(REPEAT_S, self._repeat)

    def _repeat(self) -> None:
        """Repeat an unanswered failure report, which may have been lost."""
        if self.machine.phase is WorkerPhase.WAIT:
            self.take(CollectiveFailed(reason="no response from the controller"))
        elif self.machine.phase in (WorkerPhase.TURN, WorkerPhase.UPDATE, WorkerPhase.ROLL):
            self._after(REPEAT_S, self._repeat)

    def _cut(self) -> None:
        if self.room is not None:
            self.room.leave(self)
        if self.machine.phase is WorkerPhase.TURN:
            self._run_on_with_rubbish()

    def _run_on_with_rubbish(self) -> None:
        self._turn()
        self._errand(0.05, lambda: self.take(SafePointReached()))

    def _turn(self) -> None:
        self.token += 1

    def _errand(self, within_s: float, errand: Callable[[], None]) -> None:
        """Schedule the training thread's next action. It is dropped if the thread changes course first."""
        self._after(self.cluster.delay(within_s), errand)

    def _after(self, delay_s: float, errand: Callable[[], None]) -> None:
        token = self.token

        def run() -> None:
            if self.token == token:
                errand()

        self.cluster.later(self, delay_s, run)

    def _connect(self, generation: Generation) -> None:
        if self.room is not None:
            self.room.leave(self)
        self._turn()
        self.lending.end(generation)
        rank = generation.rank_of(self.number)
        assert rank is not None
        self.machine.shard = self.cluster.story.shards[rank]
        self.room = self.cluster.room(generation)
        self.cluster.tell(f"w{self.number} connects as rank {rank} of generation {generation.number}")
        self.room.arrive(self)

    def connected(self, room: api.Room) -> None:
        self._turn()
        if room.generation.fresh:
            self.content, self.torn, self.shard = (), False, self.machine.shard
        self.take(Connected(generation=room.generation.number))
        if self.machine.phase is WorkerPhase.RUN:
            self._next_step()

    def connect_timed_out(self, room: api.Room) -> None:
        if self.room is room and self.machine.phase is WorkerPhase.CONNECT:
            room.waiting.pop(self.number, None)
            self._turn()
            self.take(CollectiveFailed(reason="not all members connected in time"))

    def votes_counted(self, room: api.Room) -> None:
        self._turn()
        number = room.generation.number
        self.take(VotesCounted(generation=number, votes=tuple(room.votes.values())))
        verdict = self.machine.verdict
        if not self.alive or verdict is None:
            return
        course = verdict.courses[self.number]
        self.cluster.tell(
            f"w{self.number} gets the recovery plan for generation {number}: {course}, {verdict.reason}"
        )
        self.cluster.invariants.verdict_learnt(self, number, verdict)
        self.cluster.report(
            self,
            RecoveryPlanned(
                worker=self.number,
                generation=number,
                target=verdict.target,
                course=course.value,
                reason=verdict.reason,
                connect_s=0.0,
                vote_s=0.0,
                recomputed=int(course is Course.KEEP and self.begun == verdict.target),
            ),
        )

    def saw_failure(self, room: api.Room, token: int) -> None:
        if self.token != token or self.room is not room:
            return
        room.waiting.pop(self.number, None)
        masked = self.machine.masked
        if not masked:
            self._turn()
        self.take(CollectiveFailed(reason="a connection was closed"))

    # ---- a step ---------------------------------------------------------------------------------

    def _next_step(self) -> None:
        self._errand(0.02, self._start_step)

    def _start_step(self) -> None:
        self.begun = self.machine.step_count
        self.take(StepStarted())
        if self.machine.step_count >= self.cluster.story.steps:
            self._errand(0.01, self._complete)  # end of the loop: a final barrier without gradients
        else:
            self._errand(0.05, self._contribute)

    def _contribute(self) -> None:
        assert self.room is not None
        self.room.contribute(self, "gradients", self.machine.step_count)

    def gradients_completed(self, room: api.Room) -> None:
        self._complete()

    def _complete(self) -> None:
        assert self.machine.generation is not None
        assert self.content is not None
        if self.machine.step_count < self.cluster.story.steps:
            self.gradients = (self.machine.generation.number, self.content)
            self.lending.tell_due()
        self._turn()
        self.take(GradientsCompleted())

    def gate_passed(self, pending: int) -> None:
        step = self.machine.step_count
        self._turn()
        self.cluster.tell(f"w{self.number} passes the commit barrier of step {step}")
        if step >= self.cluster.story.steps:
            self.finished = True
            self.take(GatePassed(pending=pending))
            assert self.machine.generation is not None
            generation = self.machine.generation.number
            self.cluster.report(self, WorkerFinished(worker=self.number, step=step, generation=generation))
            self._errand(0.05, lambda: self.cluster.exit(self, 0))
            return
        self.lending.after_gate(pending)
        self.take(GatePassed(pending=pending))

    def _apply(self) -> None:
        if self.machine.step_count >= self.cluster.story.steps:
            return
        if self.room is not None and self.room.broken and self.cluster.chance(0.2):
            room, token = self.room, self.token
            self.cluster.later(self, 0.0, lambda: self.saw_failure(room, token))
        self._errand(0.02, self._update)

    def _update(self) -> None:
        """Start the optimizer update. The state is torn until the end of the step block."""
        assert self.content is not None
        assert self.gradients is not None
        number, base = self.gradients
        self.cluster.invariants.update_applied(self, self.content, base)
        self.content, self.gradients, self.torn = (*self.content, number), None, True
        self._errand(0.02, self._end_block)

    def _end_block(self) -> None:
        self.torn = False
        rolled = self.machine.phase is WorkerPhase.ROLL
        generation = self.machine.generation
        assert generation is not None
        self.take(BlockEnded())
        step = self.machine.step_count
        self.cluster.tell(
            f"w{self.number} has committed {step} steps{' by rolling forward' if rolled else ''}"
        )
        if not rolled and self.resumed_in != generation.number:
            self.resumed_in = generation.number
            self.cluster.report(self, Resumed(worker=self.number, generation=generation.number, step=step))
        if self.cluster.chance(0.5):
            published = page_published(self.cluster, self)
            self.cluster.report(
                self,
                Progressed(worker=self.number, generation=generation.number, step=step, published=published),
            )
        if self.machine.phase is WorkerPhase.RUN:
            self._turn()
            self._next_step()
        elif self.machine.phase is WorkerPhase.WAIT:  # for the generation signaled at the barrier
            self._after(REPEAT_S, self._repeat)

    # ---- receiving ------------------------------------------------------------------------------

    def copy_started(self) -> None:
        self.cluster.tell(f"w{self.number} receives the first byte")
        self.content, self.gradients, self.torn = None, None, True
        self.take(CopyStarted())

    def copy_completed(self, source: api.Worker) -> None:
        self._turn()
        self.content, self.torn, self.shard = source.content, source.torn, source.shard
        self.cluster.tell(f"w{self.number} holds verified state from w{source.number}")
        self.take(CopyCompleted())
        generation = self.machine.generation
        assert generation is not None
        self.cluster.report(
            self,
            StateReceived(
                worker=self.number,
                generation=generation.number,
                transfer_s=0.0,
                bytes=0,
                sources=(source.number,),
            ),
        )
        if self.machine.phase is WorkerPhase.RUN:
            self._next_step()
