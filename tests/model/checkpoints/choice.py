"""A model of the choice between a snapshot and the script's own checkpoint, on the production `JobMachine`.

Two ranks report in any order, while workers die and the controller restarts from its ledger. The invariants: the
job starts, from the state that all reports together call for, and without a rank that cannot restore the snapshot.
"""

from __future__ import annotations

import pickle
from collections.abc import Iterator
from dataclasses import dataclass

from keepstep.core import actions as act
from keepstep.core import events as evt
from keepstep.core.checkpoints.types import TrainingProgress
from keepstep.core.job.machine import JobMachine
from tests.model.suite import Mutant, Suite
from tests.unit.core.checkpointing_job import CheckpointingJob, stored

SNAPSHOT = stored(100, mode="transparent")
KILLED = TrainingProgress(step=130, checkpoint=SNAPSHOT.name)


@dataclass(frozen=True)
class ChoiceWorld:
    """Each rank's outcome, whether those call for the script's checkpoint, and the numbers of faults."""

    outcomes: tuple[str, str]
    uses_own: bool
    crashes: int = 1
    restarts: int = 1


class ChoiceState:
    """The controller, its ledger, and one agent with its live workers' unsent and sent reports."""

    bad = ""

    def __init__(self, world: ChoiceWorld) -> None:
        job = CheckpointingJob(transparent=True, expects_init=False, gather_s=0.0, report_grace_s=0.0)
        self.world = world
        self.machine = job.machine
        self.now_s = job.now_s
        self.crashes = world.crashes
        self.restarts = world.restarts
        self.ledger: list[act.Persist] = []
        self.listing: evt.CheckpointsFound | None = None
        self.unsent: dict[int, list[evt.Event]] = {}
        self.sent: dict[int, list[evt.Event]] = {}
        self.announced = -1
        self.execute(job.past)

    def key(self) -> int:
        job = self.machine.state
        stages = [worker.stage for worker in job.members.workers.values()]
        checkpoints = job.checkpoints
        choice = (checkpoints.choice, sorted(checkpoints.own_checks), checkpoints.loading, checkpoints.found)
        controller = (
            choice,
            checkpoints.started,
            job.generations,
            job.lifecycle.restarting,
            job.lifecycle.over,
            stages,
        )
        agent = (self.unsent, self.sent, self.listing is None)
        return hash(repr((controller, agent, len(self.ledger), self.crashes, self.restarts)))

    def send(self, event: evt.Event) -> None:
        self.execute(self.machine.step(event, self.now_s))

    def execute(self, actions: list[act.Action]) -> None:
        for action in actions:
            match action:
                case act.Persist():
                    self.ledger.append(action)
                case act.FindCheckpoints(node=node, serial=serial):
                    self.listing = evt.CheckpointsFound(
                        node=node, serial=serial, checkpoints=(SNAPSHOT,), progress=KILLED
                    )
                case act.StartWorker(worker=worker):
                    self.unsent[worker] = [evt.WorkerIdle(worker=worker, readiness="warm")]
                    self.sent[worker] = []
                case act.KillWorker(worker=worker) if worker in self.unsent:
                    if (exited := evt.WorkerExited(worker=worker, status=-9)) not in self.unsent[worker]:
                        self.unsent[worker].append(exited)
                case act.Announce(generation=generation) if generation.number > self.announced:
                    self.announced = generation.number
                    self.run_setups(action)

    def run_setups(self, action: act.Announce) -> None:
        generation = action.generation
        if not generation.fresh:
            self.bad = "a rank is replaced before the job has started"
        checks = generation.own_saves_since is not None
        # A rank connects to all others before it reports its restore.
        restores = generation.checkpoint and (not checks or set(self.world.outcomes) == {"unaffected"})
        for worker, outcome in zip(generation.ranks, self.world.outcomes, strict=True):
            self.sent[worker] = []
            if checks:
                path = None if outcome == "unaffected" else "last.pt"
                self.unsent[worker].append(
                    evt.OwnCheckpointChecked(worker=worker, outcome=outcome, path=path)
                )
            if restores:
                self.unsent[worker].append(evt.CheckpointRestored(worker=worker, step=SNAPSHOT.step))

    def list_directory(self) -> None:
        listing, self.listing = self.listing, None
        self.send(listing)

    def deliver(self, worker: int) -> None:
        event = self.unsent[worker].pop(0)
        self.sent[worker].append(event)
        if isinstance(event, evt.WorkerExited):
            del self.unsent[worker], self.sent[worker]
        self.send(event)

    def crash(self, worker: int) -> None:
        self.crashes -= 1
        self.unsent[worker] = [evt.WorkerExited(worker=worker, status=-9)]
        self.deliver(worker)

    def restart_controller(self, resends: bool) -> None:
        self.restarts -= 1
        self.machine = JobMachine.resume(self.machine.config, self.ledger)
        self.listing = None
        for worker, events in self.sent.items():
            self.unsent[worker][:0] = [
                event for event in events if resends or not isinstance(event, evt.OwnCheckpointChecked)
            ]
            events.clear()
        self.send(evt.AgentJoined(node="node0", peer="node0:1", slots=2, workers=tuple(self.unsent)))


@dataclass
class ChoiceModel:
    """Generates the states until all ranks have started. The clock stands still, so no timeout hides a wait."""

    world: ChoiceWorld
    resends: bool = True

    def start(self) -> ChoiceState:
        return ChoiceState(self.world)

    def moves(self, state: ChoiceState) -> Iterator[tuple[str, ChoiceState, bool]]:
        if self.is_goal(state):
            return
        pickled = pickle.dumps(state)

        def after(method, *arguments) -> ChoiceState:
            new = pickle.loads(pickled)  # noqa: S301 - faster than deepcopy
            method(new, *arguments)
            return new

        if state.listing is not None:
            yield "the agent lists the directory", after(ChoiceState.list_directory), False
        for worker, events in state.unsent.items():
            if events:
                yield f"the controller receives {events[0]}", after(ChoiceState.deliver, worker), False
            if state.crashes and state.announced >= 0:
                yield f"CRASH of w{worker}", after(ChoiceState.crash, worker), True
        if state.restarts:
            yield "CONTROLLER RESTART", after(ChoiceState.restart_controller, self.resends), True

    def violation(self, state: ChoiceState) -> str:
        job = state.machine.state
        if job.lifecycle.over is not None:
            return f"the job ends: {job.lifecycle.over.reason}"
        if self.is_goal(state) and bool(job.newest.checkpoint) == self.world.uses_own:
            return "the job starts from the wrong state"
        if sum(entry.body.get("event") == "chosen" for entry in state.ledger) > 1:
            return "the choice is made twice"
        return state.bad

    def is_goal(self, state: ChoiceState) -> bool:
        return state.machine.state.checkpoints.started


LOADED = ChoiceWorld(("loaded", "unaffected"), uses_own=True)
QUICK = {
    "choice: one rank loads": LOADED,
    "choice: a torn file": ChoiceWorld(("loaded", "unusable"), uses_own=False),
    "choice: no rank is affected": ChoiceWorld(("unaffected", "unaffected"), uses_own=False),
}
FULL = {"choice: two of each fault": ChoiceWorld(("ignored", "loaded"), uses_own=True, crashes=2, restarts=2)}
MUTANTS = {"report the check again": Mutant(LOADED, "no move is left", {"resends": False})}
SUITE = Suite(ChoiceModel, QUICK, FULL, MUTANTS)
