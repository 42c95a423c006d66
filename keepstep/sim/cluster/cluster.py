"""The simulated cluster: agents, processes, messages and the production controller state machine, in virtual
time.

It stands in for the I/O layers: it executes actions, keeps a ledger that survives controller crashes, and
reports process exits. Faults come from the scenario, and delays from a generator with the same seed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from random import Random

from keepstep.core.actions import (
    Action,
    Announce,
    AnnounceTo,
    EndJob,
    InterruptStep,
    KillWorker,
    Log,
    Persist,
    Prepare,
    Probe,
    Release,
    ServeMigration,
    StandBy,
    StartBackfill,
    StartWorker,
    StopBackfill,
)
from keepstep.core.events import (
    AgentDisconnected,
    AgentJoined,
    Event,
    HeartbeatMissed,
    ProbeAnswered,
    Resumed,
    SpareChecked,
    Ticked,
    WorkerExited,
    WorkerSuspected,
)
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.core.state.generations import generation_from_body
from keepstep.core.types import Generation
from keepstep.core.worker.machine import WorkerMachine
from keepstep.exit_codes import EXIT_CHECK_FAILED
from keepstep.sim.cluster import api
from keepstep.sim.cluster.backfill import BackfillJobs
from keepstep.sim.cluster.collectives import Communicator
from keepstep.sim.cluster.faults import inject_fault, on_cue
from keepstep.sim.cluster.migration import handle_migration_action, schedule_migrations
from keepstep.sim.cluster.mirrors import MirrorStores
from keepstep.sim.cluster.nodes import Reachability, answer_probe, joined, published_step, resend_reports
from keepstep.sim.cluster.scenario import GPUS_PER_NODE, Scenario
from keepstep.sim.cluster.virtual_worker import VirtualWorker
from keepstep.sim.event_queue import DelayedChannel, EventQueue
from keepstep.sim.invariants import Invariants, Violation

LIVENESS_TIMEOUT_S = 3000.0
MAX_EVENTS = 30_000


class Cluster:
    """One run of a scenario. `run` returns when the job ends, or raises Violation."""

    def __init__(
        self,
        scenario: Scenario,
        worker_machine: type[WorkerMachine] = WorkerMachine,
        job_machine: type[JobMachine] = JobMachine,
        trace: list[str] | None = None,
    ) -> None:
        self.scenario = scenario
        self.worker_machine = worker_machine
        self.job_machine = job_machine
        self.trace = trace
        self.rng = Random(scenario.seed ^ 0x5EED)
        self.event_queue = EventQueue()
        self.invariants = Invariants(scenario.shards)
        self.crash_pending = False
        self.timer_id = 0
        self.ledger: list[Persist] = []
        self.workers: dict[int, VirtualWorker] = {}
        self.communicators: dict[int, Communicator] = {}
        slots = scenario.world_size + scenario.spares + scenario.free_slots
        self.nodes = {"n0": slots} if scenario.nodes == 1 else {"n0": (slots + 1) // 2, "n1": slots // 2}
        if scenario.nodes == 2 and any(fault.kind in ("node", "cut") for fault in scenario.faults):
            self.nodes = {"n0": slots, "n1": slots}
        # Spread the ranks, so that losing a node always loses some.
        ranks_per_node = -(-scenario.world_size // len(self.nodes)) if len(self.nodes) > 1 else 0
        if scenario.gpus:
            ranks_per_node = GPUS_PER_NODE
            self.nodes = {f"n{index}": GPUS_PER_NODE for index in range(scenario.nodes)}
        self.broken_gpus: set[tuple[str, int]] = set()
        self.config = JobConfig(
            world_size=scenario.world_size,
            spares=scenario.spares,
            max_restarts=1_000,
            same_failure_limit=1_000,
            start_failure_limit=1_000,
            same_map_limit=100,
            nodes=len(self.nodes),
            ranks_per_node=ranks_per_node,
        )
        self.controller: JobMachine | None = job_machine(self.config)
        self.channels = {node: DelayedChannel(self.event_queue) for node in self.nodes}
        self.reachability = Reachability(self)
        self.fills = BackfillJobs(self)
        self.mirrors = MirrorStores(self)
        self.outbox: list[Callable[[], None]] = []
        self.faults = list(scenario.faults)
        self.cues = list(scenario.cues)
        self.events = 0
        self.last_fault_s = 0.0
        self.end: EndJob | None = None

    # ---- running --------------------------------------------------------------------------------

    def run(self) -> EndJob:
        """Run to the end. Safety must hold during the faults, and training must finish after they stop."""
        for node in self.nodes:
            self._send(self.channels[node], partial(self.dispatch, joined(self, node)))
        self.fills.queue()
        schedule_migrations(self)
        while self.end is None:
            while self.faults and self.faults[0].at_event <= self.events:
                inject_fault(self, self.faults.pop(0))
            if not self.event_queue.run_next():
                raise Violation(
                    f"deadlock: no events are pending and training has not resumed ({self._describe_state()})"
                )
            self.events += 1
            if self.event_queue.now_s - self.last_fault_s > LIVENESS_TIMEOUT_S or self.events > MAX_EVENTS:
                raise Violation(f"training did not resume after the last fault ({self._describe_state()})")
        self._check_end(self.end)
        return self.end

    def _check_end(self, end: EndJob) -> None:
        assert self.controller is not None
        newest = self.controller.state.newest
        assert newest is not None
        # A death after the last step is not recovered, because the script may have been doing its own work.
        state = self.controller.state
        last = [*newest.ranks, *state.finish.cut_short.values()]
        excused = state.lifecycle.finishing and any(
            (self.workers[number].status or 0) < 0 or self.workers[number].node in self.reachability.cut
            for number in last
        )
        if end.exit_code != 0 and not excused:
            raise Violation(f"the job ended with code {end.exit_code}: {end.reason}")
        # A worker that passed the last commit barrier proves that all ranks of its generation had every step.
        finished = [worker for worker in self.workers.values() if worker.finished]
        if not finished:
            raise Violation("the job succeeded, but no worker passed the last commit barrier")
        for worker in finished:
            if worker.content is None or worker.torn or len(worker.content) != self.scenario.steps:
                raise Violation(
                    f"worker {worker.number} ended with {worker.content}, not with {self.scenario.steps} steps"
                )

    def _describe_state(self) -> str:
        if self.controller is None:
            return "no controller"
        workers = {
            w.number: f"{w.machine.phase}@{w.machine.step_count}" for w in self.workers.values() if w.alive
        }
        newest = self.controller.state.newest
        return f"generation {newest.number if newest else None} {newest.ranks if newest else ()}, workers {workers}"

    # ---- randomness and time --------------------------------------------------------------------

    def delay(self, max_s: float) -> float:
        """Draw a delay that is usually below `max_s` but sometimes five times longer, to exercise all
        orderings.
        """
        part = self.rng.random()
        return max_s * (part if self.rng.random() < 0.8 else 5.0 * part)

    def chance(self, probability: float) -> bool:
        return self.rng.random() < probability

    def later(self, worker: api.WorkerApi, delay_s: float, callback: Callable[[], None]) -> None:
        """Schedule a callback in a worker. It is dropped if the worker has died, and deferred while it is
        stopped.
        """

        def run() -> None:
            if not worker.alive:
                return
            if worker.stopped:
                worker.backlog.append(callback)
            else:
                callback()

        self.event_queue.after(delay_s, run)

    def log(self, text: str) -> None:
        if self.trace is not None:
            self.trace.append(f"{self.event_queue.now_s:9.3f}  {text}")
        for cue in [cue for cue in self.cues if cue.line in text]:
            self.cues.remove(cue)
            self.event_queue.after(0.0, partial(on_cue, self, cue, text))

    # ---- messages -------------------------------------------------------------------------------

    def report(self, worker: api.WorkerApi, event: Event) -> None:
        """Send a worker's event to the controller through its agent, preserving order."""
        if worker.node in self.reachability.cut:
            return  # after the partition, the worker resends it or learns what happened
        if self.reachability.away(worker.node):
            self.reachability.hold(worker.node, lambda: self.deliver(event, worker.channel))
        else:
            self.deliver(event, worker.channel)

    def deliver(self, event: Event, channel: DelayedChannel) -> None:
        channel.send(self.delay(0.01), lambda: self.dispatch(event))

    def dispatch(self, event: Event) -> None:
        """Pass an event to the controller's state machine and execute the actions."""
        if self.end is not None:
            return
        if self.controller is None:
            # Agent reports wait for the next controller. The controller's own observations are lost.
            if not isinstance(event, (AgentJoined, AgentDisconnected, HeartbeatMissed, ProbeAnswered)):
                self.outbox.append(lambda: self.dispatch(event))
            return
        actions = self.controller.step(event, self.event_queue.now_s)
        if not isinstance(event, Ticked):
            self._log_event(event)
        if self.crash_pending and actions:
            # Crash partway through executing the actions.
            self.crash_pending = False
            self._execute(actions[: self.rng.randint(0, len(actions))])
            if self.end is None:
                self.crash_controller()
            return
        self._execute(actions)
        self._set_timer()

    def _log_event(self, event: Event) -> None:
        if isinstance(event, WorkerExited):
            ends = "exited" if event.gone else "is exiting"
            self.log(f"controller learns that w{event.worker} {ends} with status {event.status}")
        elif isinstance(event, WorkerSuspected):
            self.log(f"controller learns that w{event.worker} is suspected: {event.reason}")

    def _set_timer(self) -> None:
        if self.controller is None or self.end is not None:
            return
        self.timer_id += 1
        due_s = self.controller.next_deadline_s(self.event_queue.now_s)
        if due_s is not None:
            timer_id = self.timer_id
            self.event_queue.at(due_s, lambda: self._on_timer(timer_id))

    def _on_timer(self, timer_id: int) -> None:
        if timer_id == self.timer_id and self.controller is not None:
            self.dispatch(Ticked())

    # ---- executing controller actions -----------------------------------------------------------

    def _execute(self, actions: Sequence[Action]) -> None:
        for action in actions:
            match action:
                case Persist():
                    self.ledger.append(action)
                    if action.kind == "generation":
                        self.invariants.generation_persisted(generation_from_body(action.body))
                        self.fills.check(generation_from_body(action.body))
                    elif action.body.get("about") == "retired":
                        self.invariants.retired.add(int(action.body["worker"]))
                case Announce():
                    self.invariants.generation_announced(action.generation)
                    for node in list(self.channels):
                        self._to_node(node, partial(self._announce, node, action))
                case AnnounceTo():
                    self._to_node(action.node, partial(self._announce, action.node, action.announce))
                case Probe():
                    answer_probe(self, action)
                case StartWorker():
                    # Otherwise the node is lost, which the controller will learn.
                    if action.node in self.channels:
                        self._to_node(action.node, partial(self._start, action))
                case StartBackfill() | StopBackfill():
                    self._to_node(action.node, partial(self.fills.execute, action))
                case ServeMigration() | Prepare():
                    self._to_worker(action.worker, partial(handle_migration_action, action))
                case InterruptStep():
                    self._to_worker(action.worker, lambda w: w.interrupt_step())
                case StandBy():
                    self._to_worker(action.worker, lambda w: w.stand_by())
                case Release():
                    for number in action.workers:
                        self._to_worker(number, lambda w: w.release())
                case KillWorker():
                    self._to_process(action.worker)
                case Log():
                    self.log(f"controller: {action.text}")
                case EndJob():
                    self.log(f"the job ends with code {action.exit_code}: {action.reason}")
                    self.end = action

    def _send(self, channel: DelayedChannel, callback: Callable[[], None]) -> None:
        controller = self.controller

        def arrive() -> None:
            if self.controller is controller:  # a dead controller's undelivered messages are lost
                callback()

        channel.send(self.delay(0.01), arrive)

    def _to_node(self, node: str, callback: Callable[[], None]) -> None:
        # Drop messages to a disconnected agent. The core resends them when it reconnects.
        if node in self.channels and not self.reachability.away(node):
            self._send(self.channels[node], callback)

    def _to_worker(self, number: int, callback: Callable[[VirtualWorker], None]) -> None:
        worker = self.workers.get(number)
        if worker is not None:
            self._to_node(
                worker.node,
                lambda: self.later(worker, self.delay(0.01), lambda: callback(worker)),
            )

    def _to_process(self, number: int) -> None:
        """Kill a worker after a delay for collecting diagnostics. SIGKILL also reaches stopped processes."""
        worker = self.workers.get(number)
        if worker is not None:
            self._to_node(
                worker.node,
                lambda: self.event_queue.after(self.delay(0.5), lambda: self.exit(worker, -9)),
            )

    def _announce(self, node: str, announced: Announce) -> None:
        for worker in list(self.workers.values()):
            if worker.alive and worker.node == node:
                worker.mirror.on_announced(announced)
                self.later(
                    worker, self.delay(0.01), partial(worker.interrupt, announced.generation, announced.ahead)
                )

    def _start(self, action: StartWorker) -> None:
        if action.worker in self.workers:
            raise Violation(f"worker number {action.worker} was assigned twice")
        if action.node not in self.channels:
            return
        taken = [
            w.number
            for w in self.workers.values()
            if w.alive and (w.node, w.slot) == (action.node, action.slot)
        ]
        if taken:
            raise Violation(f"worker {action.worker} started on the slot of live worker {taken[0]}")
        worker = VirtualWorker(self, self.worker_machine(action.worker), action.node, action.slot)
        self.workers[action.worker] = worker
        self.log(f"w{worker.number} starts on slot {action.slot} of {action.node}: {action.reason}")
        broken = (action.node, action.slot) in self.broken_gpus
        self.later(
            worker, self.delay(0.5), partial(self._fail_self_test, worker) if broken else worker.reach_init
        )

    def _fail_self_test(self, worker: VirtualWorker) -> None:
        self.report(worker, SpareChecked(worker=worker.number, ok=False, detail="no such device"))
        self.exit(worker, EXIT_CHECK_FAILED)

    def communicator(self, generation: Generation) -> Communicator:
        return self.communicators.setdefault(generation.number, Communicator(self, generation))

    # ---- exits and crashes ----------------------------------------------------------------------

    def exit(self, worker: api.WorkerApi, status: int) -> None:
        if not worker.alive:
            return
        worker.alive, worker.status = False, status
        if worker.communicator is not None:
            worker.communicator.leave(worker)
        self.log(f"w{worker.number} exits (status {status})")
        event = WorkerExited(
            worker=worker.number,
            status=status,
            step=worker.machine.step_count,
            phase="DONE" if worker.finished else "GATE",  # enough for the job's shutdown logic
            published=published_step(self, worker),
        )
        channel = DelayedChannel(self.event_queue) if status < 0 else worker.channel
        if self.reachability.away(worker.node):
            self.reachability.hold(worker.node, lambda: self.deliver(event, channel))
        elif worker.node in self.channels:
            # The agent sees the exit begin before the kernel finishes teardown.
            if status < 0 and self.scenario.seed % 3:
                self.dispatch(replace(event, gone=False))
            self.deliver(event, channel)

    def crash_controller(self) -> None:
        self.log("*** the controller crashes")
        self.controller = None
        self.timer_id += 1
        self.event_queue.after(self.delay(1.0), self._restart_controller)

    def _resend_resumed(self) -> None:
        """Resend the Resumed reports of the latest generation, which the crashed controller may have missed."""
        newest = self.controller.state.newest if self.controller is not None else None
        for worker in list(self.workers.values()):
            back = newest is not None and worker.alive and worker.resumed_in == newest.number
            if back and worker.node in self.channels and not self.reachability.away(worker.node):
                step = worker.machine.step_count
                self.dispatch(Resumed(worker=worker.number, generation=worker.resumed_in, step=step))

    def _restart_controller(self) -> None:
        self.log("the controller restarts and reads its ledger")
        self.controller = self.job_machine.resume(self.config, self.ledger)
        for node in self.channels:
            if not self.reachability.away(node):
                self.dispatch(joined(self, node))
                resend_reports(self, node)
        self._resend_resumed()
        outbox, self.outbox = self.outbox, []
        for message in outbox:
            message()
