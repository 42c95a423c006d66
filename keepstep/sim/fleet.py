"""Simulates a month of a large job: the production controller state machine at published failure rates.

Workers are not simulated individually. All survivors of a failure behave alike, so each node reports for its
workers as its agent would, and the production recovery planner counts the votes of all ranks. Failure rates
and causes are those published for Llama 3 (16,384 GPUs, 419 interruptions in 54 days). Repair and recovery
times are assumptions, given as parameters.
"""

from __future__ import annotations

import resource
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from random import Random

from keepstep.core.actions import Action, Announce, EndJob, KillWorker, Log, Persist, StandBy, StartWorker
from keepstep.core.events import (
    AgentJoined,
    AgentLost,
    Event,
    FailureReported,
    NodeProgressed,
    RecoveryPlanned,
    Resumed,
    SpareChecked,
    StateReceived,
    Ticked,
    WorkerExited,
    WorkerIdle,
    WorkerSuspected,
)
from keepstep.core.job.batching import merge_events
from keepstep.core.job.machine import JobConfig, JobMachine
from keepstep.core.state.generations import generation_from_body
from keepstep.core.types import Course, Generation, Lineage, RecoveryPlan, Vote
from keepstep.core.worker.recovery_plan import compute_plan
from keepstep.sim.event_queue import EventQueue
from keepstep.sim.invariants import Invariants, Violation
from keepstep.sim.rates import CAUSES, DAY_S, FAILURES_PER_RANK_DAY

SETTLE_S = 60.0
# The controller wakes up to log that it is still waiting, which must not make a long startup slow to simulate.
WAIT_LOG_INTERVAL_S, MAX_WAIT_LOGS = 30.0, 100


@dataclass(frozen=True, slots=True, kw_only=True)
class FleetConfig:
    """Simulation parameters, with times in seconds.

    `rate` is a multiple of the published failure rate. `recovery_s` is the time from an announcement to the
    first new step. `repair_s` is the mean repair time.
    """

    ranks: int = 16_384
    spares: int = 64
    slots: int = 8
    days: float = 30.0
    rate: float = 1.0
    replicas: int = 64
    step_s: float = 20.0
    recovery_s: float = 5.0
    start_s: float = 120.0
    repair_s: float = 12 * 3600.0
    seed: int = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class FleetOutcome:
    """Simulation results: failures by cause, lost training time and the cost of the simulation itself."""

    failures: Counter[str]
    incidents: int
    generations: int
    events: int
    stalled_s: float
    least_spares: int
    slowest_decision_s: float
    took_s: float
    peak_bytes: int

    @property
    def failure_count(self) -> int:
        return sum(self.failures.values())


class FleetSimulation:
    """One simulation run. Raises Violation if an invariant fails or training does not resume."""

    def __init__(
        self,
        month: FleetConfig,
        log_line: Callable[[str], None] = lambda text: None,
        same_failure_limit: int = 1_000_000,
    ) -> None:
        self.month = month
        self._log_line = log_line
        self._rng = Random(month.seed)
        self._event_queue = EventQueue()
        self._machine = JobMachine(
            JobConfig(
                world_size=month.ranks,
                spares=month.spares,
                job="month",
                max_restarts=1_000_000,
                start_failure_limit=1_000,
                same_failure_limit=same_failure_limit,
                spare_check_s=0.0,
                wait_log_interval_s=max(WAIT_LOG_INTERVAL_S, month.start_s / MAX_WAIT_LOGS),
            )
        )
        shards = tuple(f"shard {rank % max(1, month.ranks // month.replicas)}" for rank in range(month.ranks))
        self._shards = shards
        self._invariants = Invariants(shards)
        self._live_workers: dict[str, dict[int, int]] = {}  # node -> worker -> slot
        self._node_of: dict[int, str] = {}
        self._nodes_made = 0
        self._generation: Generation | None = None
        self._generation_places: tuple[int, dict[int, int]] = (-1, {})  # its number; worker -> rank
        self._step = 0
        self._trained_s = 0.0  # start time of the current step
        self._stopped_s: float | None = None
        self._timer = 0
        self._end: EndJob | None = None
        self._faults_stopped = False
        self._broken: set[tuple[str, int]] = set()
        self._failures: Counter[str] = Counter()
        self._events = 0
        self._stalled_s = 0.0
        self._least_spares = month.spares
        self._slowest_s = 0.0

    def run(self) -> FleetOutcome:
        began_s = time.perf_counter()
        month = self.month
        for _ in range(-(-(month.ranks + month.spares) // month.slots)):
            self._join(month.slots)
        while not self._machine.state.progress.setup_over:
            self._next("the job does not start")
        start_s = self._event_queue.now_s
        self._event_queue.after(self._until_failure_s(), self._fail)
        while self._event_queue.now_s < start_s + month.days * DAY_S:
            self._next("deadlock: no events are pending")
        # Stop injecting faults. Any open incident must now close.
        self._faults_stopped = True
        until_s = self._event_queue.now_s + SETTLE_S + month.start_s + month.recovery_s
        while self._machine.state.incident is not None:
            if self._event_queue.now_s > until_s:
                raise Violation(f"training did not resume: {self._machine.state.incident.reason}")
            self._next("deadlock: no events are pending")
        return FleetOutcome(
            failures=self._failures,
            incidents=self._machine.state.incident_count,
            generations=len(self._machine.state.generations),
            events=self._events,
            stalled_s=self._stalled_s,
            least_spares=self._least_spares,
            slowest_decision_s=self._slowest_s,
            took_s=time.perf_counter() - began_s,
            peak_bytes=resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10,
        )

    def _next(self, otherwise: str) -> None:
        if not self._event_queue.run_next():
            raise Violation(otherwise)
        if self._end is not None:
            raise Violation(f"the job ended with code {self._end.exit_code}: {self._end.reason}")

    # ---- driving the controller ---------------------------------------------------------------------

    def _dispatch(self, event: Event) -> None:
        self._events += 1
        began_s = time.perf_counter()
        actions = self._machine.step(event, self._event_queue.now_s)
        took_s = time.perf_counter() - began_s
        if any(isinstance(action, Announce) and not action.generation.fresh for action in actions):
            self._slowest_s = max(self._slowest_s, took_s)
        self._execute(actions)
        due_s = self._machine.next_deadline_s(self._event_queue.now_s)
        self._timer += 1
        if due_s is not None:
            timer_id = self._timer
            self._event_queue.at(due_s, lambda: self._dispatch(Ticked()) if timer_id == self._timer else None)

    def _execute(self, actions: Sequence[Action]) -> None:
        for action in actions:
            match action:
                case Persist(kind="generation"):
                    self._invariants.generation_persisted(generation_from_body(action.body))
                case Announce():
                    self._invariants.generation_announced(action.generation)
                    self._announced(action.generation)
                case StartWorker():
                    self._event_queue.after(self.month.start_s, self._starter(action))
                case StandBy():
                    self._report_idle(action.worker, "hot")
                case KillWorker():
                    self._exit(action.worker, -9)
                case EndJob():
                    self._end = action
                case Log():
                    self._log_line(f"{self._event_queue.now_s / DAY_S:7.3f} d  {action.text}")

    def _starter(self, order: StartWorker) -> Callable[[], None]:
        def start() -> None:
            if order.node not in self._live_workers:
                return
            self._live_workers[order.node][order.worker] = order.slot
            self._node_of[order.worker] = order.node
            if (order.node, order.slot) in self._broken:
                self._dispatch(
                    SpareChecked(worker=order.worker, ok=False, detail="the device failed its compute check")
                )
            else:
                self._dispatch(WorkerIdle(worker=order.worker, readiness="warm"))

        return start

    def _report_idle(self, worker: int, readiness: str) -> None:
        def idle() -> None:
            if worker in self._node_of:
                self._dispatch(WorkerIdle(worker=worker, readiness=readiness))

        self._event_queue.after(self.month.recovery_s, idle)

    # ---- nodes --------------------------------------------------------------------------------------

    def _join(self, slots: int) -> None:
        number, self._nodes_made = self._nodes_made, self._nodes_made + 1
        node = f"node{number}"
        self._live_workers[node] = {}
        labels = {"rack": f"rack{number // 16}"}
        self._event_queue.after(
            0.0,
            lambda: self._dispatch(
                AgentJoined(node=node, slots=slots, labels=labels, peer=f"10.0.0.1:{number}")
            ),
        )

    def _exit(self, worker: int, status: int | None) -> None:
        node = self._node_of.pop(worker, None)
        if node is None:
            return
        del self._live_workers[node][worker]
        self._event_queue.after(
            0.001,
            lambda: self._dispatch(
                WorkerExited(worker=worker, status=status, step=self._step, published=self._published)
            ),
        )

    @property
    def _published(self) -> int:
        return max(0, self._step - 1)

    def _announced(self, generation: Generation) -> None:
        if self._generation is not None and generation.number <= self._generation.number:
            return  # repeated for an agent that reconnected
        self._advance_steps()
        self._generation = generation
        self._stopped_s = self._stopped_s if self._stopped_s is not None else self._event_queue.now_s
        self._event_queue.after(self.month.recovery_s, lambda: self._enter(generation))

    def _advance_steps(self) -> None:
        """Advance the step count by the steps completed since the last call."""
        if self._stopped_s is None:
            whole = int((self._event_queue.now_s - self._trained_s) / self.month.step_s)
            self._step += whole
            self._trained_s += whole * self.month.step_s

    def _enter(self, generation: Generation) -> None:
        """Have all members vote and resume, unless one has died or a newer generation exists."""
        if self._generation is not generation or any(w not in self._node_of for w in generation.members):
            return
        number = generation.number
        if not generation.fresh and not self._vote(generation):
            return
        self._step += 1 if not generation.fresh else self._machine.config.setup_steps
        for node, members in self._reporters(generation):
            if generation.fresh:
                steps = dict.fromkeys(members, self._step)
                self._dispatch(
                    NodeProgressed(node=node, generation=number, published=self._step, steps=steps)
                )
            else:
                self._report_resumed(node, members, generation)
        self._trained_s = self._event_queue.now_s
        if self._stopped_s is not None and not generation.fresh:
            self._stalled_s += self._event_queue.now_s - self._stopped_s
        self._stopped_s = None

    def _reporters(self, generation: Generation) -> Iterator[tuple[str, list[int]]]:
        """Yield each node that reports for live members of the generation, with those members."""
        places = self._places(generation)
        for node, workers in list(self._live_workers.items()):
            if members := [worker for worker in workers if worker in places]:
                yield node, members

    def _report_resumed(self, node: str, members: Sequence[int], generation: Generation) -> None:
        resumed = [Resumed(worker=one, generation=generation.number, step=self._step) for one in members]
        self._dispatch(merge_events(node, resumed))

    def _places(self, generation: Generation) -> dict[int, int]:
        if self._generation_places[0] != generation.number:
            places = {worker: rank for rank, worker in enumerate(generation.ranks)}
            self._generation_places = (generation.number, places)
        return self._generation_places[1]

    def _vote(self, generation: Generation) -> bool:
        """Vote with the published step for survivors and no state for replacements. Return False if no
        replica is left.
        """
        places, number = self._places(generation), generation.number
        before = self._invariants.maps[number - 1]
        old = set(before.ranks)
        lineage = Lineage(digest="held", step=self._step)
        votes = [
            Vote(
                worker=worker,
                rank=rank,
                shard=self._shards[rank],
                held_shard=self._shards[rank] if worker in old else None,
                step=self._step if worker in old else None,
                lineage=lineage if worker in old else None,
            )
            for worker, rank in places.items()
        ]
        found = compute_plan(votes)
        if found.target != self._step:
            return self._no_copy_left(generation, found)
        for node, members in self._reporters(generation):
            by_course: dict[Course, list[Event]] = {}
            for worker in members:
                course = found.courses[worker]
                by_course.setdefault(course, []).append(
                    RecoveryPlanned(
                        worker=worker,
                        generation=number,
                        target=found.target,
                        course=course.value,
                        reason=found.reason,
                        connect_s=0.5,
                        vote_s=0.1,
                    )
                )
            for course, plans in by_course.items():
                self._dispatch(merge_events(node, plans))
                if course is Course.RECEIVE:
                    for item in plans:
                        assert isinstance(item, RecoveryPlanned)
                        self._dispatch(
                            StateReceived(
                                worker=item.worker,
                                generation=number,
                                transfer_s=1.0,
                                bytes=1 << 34,
                                sources=(),
                            )
                        )
        return True

    def _no_copy_left(self, generation: Generation, found: RecoveryPlan) -> bool:
        raise Violation(
            f"generation {generation.number} recovers to step {found.target}, but the survivors hold "
            f"step {self._step}"
        )

    # ---- failures -----------------------------------------------------------------------------------

    def _until_failure_s(self) -> float:
        month = self.month
        return self._rng.expovariate(month.ranks * FAILURES_PER_RANK_DAY * month.rate / DAY_S)

    def _fail(self) -> None:
        if self._faults_stopped:
            return
        self._advance_steps()
        state = self._machine.state
        self._least_spares = min(self._least_spares, len(state.spares()))
        name, kind, _ = self._rng.choices(CAUSES, [weight for _, _, weight in CAUSES])[0]
        generation = self._generation
        assert generation is not None
        worker = self._rng.choice(generation.ranks)
        if worker in self._node_of:
            self._failures[name] += 1
            self._inject(kind, name, worker, generation)
        self._event_queue.after(self._until_failure_s(), self._fail)

    def _inject(self, kind: str, name: str, worker: int, generation: Generation) -> None:
        if self._stopped_s is None:
            self._stopped_s = self._event_queue.now_s
        node = self._node_of[worker]
        match kind:
            case "process":
                self._exit(worker, -11)
            case "device":  # later workers on this slot fail the spare check
                self._broken.add((node, self._live_workers[node][worker]))
                self._exit(worker, -6)
                self._repair(1)
            case "hang":
                self._dispatch(WorkerSuspected(worker=worker, reason=name, published=self._published))
            case "link":
                self._dispatch(
                    FailureReported(
                        worker=worker,
                        generation=generation.number,
                        reason=name,
                        step=self._step,
                        published=self._published,
                    )
                )
            case "node":
                slots = len(self._live_workers[node])
                for item in list(self._live_workers.pop(node)):
                    del self._node_of[item]
                self._dispatch(AgentLost(node=node, reason=name))
                self._repair(slots)

    def _repair(self, slots: int) -> None:
        """Schedule the repaired or replaced hardware to join as a new node."""
        repair_s = self._rng.expovariate(1 / self.month.repair_s)
        self._event_queue.after(repair_s, lambda: self._join(slots))
