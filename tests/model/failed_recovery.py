"""A model of what follows a doubtful recovery, on the production `JobMachine`.

Rank 1 of two replicas is killed or migrates, and each of its new workers finds what the world says. Reports arrive in any order,
while workers die and the controller restarts from its ledger. The invariants:

- No step commits after a worker has trained with wrong state, and wrong state is never saved.
- The job neither goes on nor restarts without state that no checkpoint holds.
- A script that does not repeat itself goes on, and a step that merely took another path loses nothing.
"""

from __future__ import annotations

import contextlib
import pickle
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any
from unittest import mock

from keepstep.core import actions as act
from keepstep.core import events as evt
from keepstep.core.causes import RecoveryFault
from keepstep.core.job.machine import JobMachine
from keepstep.core.repeated_step import StepComparison, with_other_batches
from keepstep.exit_codes import EXIT_RECOVERY_FAILED
from tests.model.suite import Mutant, Suite
from tests.unit.core.checkpointing_job import stored
from tests.unit.core.harness import of
from tests.unit.core.job.checkpointing.test_giving_up import STEP, training
from tests.unit.core.job.scheduling.test_migration import prepare, ready, vote

SAVED_STEP = 6
_CORE = "keepstep.core.job"


@dataclass(frozen=True)
class FailedRecoveryWorld:
    """What a new worker of rank 1 finds, the outcome that must follow, and the numbers of faults.

    A `finding` is a `RecoveryFault`, "same" for a step that differs in one way, or "random" for one that always does.
    """

    finding: str
    outcome: str
    has_checkpoint: bool = False
    migrates: bool = False
    crashes: int = 1
    restarts: int = 1


class FailedRecoveryState:
    """The controller, its ledger, and one agent with its workers' unsent and sent reports."""

    bad = ""
    outcome = ""

    def __init__(self, world: FailedRecoveryWorld) -> None:
        saved_step = SAVED_STEP * world.has_checkpoint
        job = training(saved_step=saved_step, max_restarts=9, gather_s=0.0, report_grace_s=0.0)
        if world.migrates:
            ready(job, prepare(job, 1))
            vote(job, 0)
        self.world = world
        self.machine = job.machine
        self.now_s = job.now_s
        self.crashes = world.crashes
        self.restarts = world.restarts
        self.ledger = of(act.Persist, job.past)
        self.saved_steps = [saved_step] * world.has_checkpoint
        self.of_agent: list[evt.Event] = []
        self.unsent: dict[int, list[evt.Event]] = {0: [], 1: [], 2: []}
        self.sent: dict[int, list[evt.Event]] = {
            0: [],
            1: [],
            2: [evt.WorkerIdle(worker=2, readiness="warm")],
        }
        self.has_repeated: set[int] = set()
        self.is_tainted = False  # rank 0 has used a result that is reported as wrong
        if world.migrates:
            self.repeat_step(2, job.generation.number)
        else:
            self.exit(1)

    def key(self) -> int:
        job = self.machine.state
        stages = [worker.stage for worker in job.members.workers.values()]
        evidence = job.incident and (job.incident.evidence, sorted(job.incident.received))
        checkpoints = (job.checkpoints.last, job.checkpoints.saves, job.checkpoints.found)
        controller = (
            stages,
            evidence,
            checkpoints,
            job.generations,
            job.recovery.faults,
            job.recovery.gather_until_s,
            job.recovery.in_place,
        )
        agent = (self.unsent, self.sent, self.of_agent, self.saved_steps, self.is_tainted)
        return hash(repr((controller, agent, self.outcome, self.bad, self.crashes, self.restarts)))

    def send(self, event: evt.Event) -> None:
        for action in self.machine.step(event, self.now_s):
            self.execute(action)

    def end_gathering(self) -> None:
        self.now_s = self.machine.state.recovery.gather_until_s
        self.send(evt.Ticked())

    def execute(self, action: act.Action) -> None:
        match action:
            case act.Persist():
                self.ledger.append(action)
            case act.StartWorker(worker=worker):
                self.unsent[worker] = [evt.WorkerIdle(worker=worker, readiness="warm")]
                self.sent[worker] = []
            case act.KillWorker(worker=worker) if worker in self.unsent:
                self.exit(worker)
            case act.Announce(generation=generation) if generation.fresh and generation.number:
                self.outcome = "restart" if generation.start_step == STEP else "rollback"
            case act.Announce(generation=generation) if generation.ranks[1] == 1 and generation.number:
                self.outcome = "source goes on"
            case act.Announce(generation=generation) if generation.number:
                self.repeat_step(generation.ranks[1], generation.number)
            case act.AcceptStep(worker=worker) if self.is_running(worker):
                self.outcome = "accepted"
            case act.RescueCheckpoint(worker=worker, name=name) if self.is_running(worker):
                offer = evt.CheckpointOffered(worker=worker, step=STEP, lineage="l")
                parts = [
                    evt.CheckpointWritten(worker=worker, name=name, rank=rank, step=STEP, lineage="l")
                    for rank in action.ranks
                ]
                self.unsent[worker] += parts if name else [offer]
            case act.CommitCheckpoint(node=node, name=name, step=step):
                self.saved_steps.append(step)
                self.of_agent.append(evt.CheckpointCommitted(node=node, name=name))
            case act.FindCheckpoints(node=node, serial=serial):
                found = tuple(stored(step, mode="transparent") for step in reversed(self.saved_steps))
                self.of_agent.append(evt.CheckpointsFound(node=node, serial=serial, checkpoints=found))
            case act.EndJob(exit_code=exit_code):
                is_saved = STEP in self.saved_steps
                self.outcome = "saved end" if is_saved and exit_code == EXIT_RECOVERY_FAILED else "other end"

    def is_running(self, worker: int) -> bool:
        return worker in self.unsent and evt.WorkerExited(worker=worker, status=-9) not in self.unsent[worker]

    def exit(self, worker: int) -> None:
        if self.is_running(worker):
            self.unsent[worker].append(evt.WorkerExited(worker=worker, status=-9))

    def repeat_step(self, worker: int, generation: int) -> None:
        if worker in self.has_repeated or not self.is_running(worker):
            return
        if self.is_tainted:
            self.outcome = "accepted"  # this worker may find nothing, and then commits the step
        self.has_repeated.add(worker)
        finding = self.world.finding
        received = evt.StateReceived(
            worker=worker, generation=generation, transfer_s=0.1, bytes=1, sources=()
        )
        self.unsent[worker].append(received)
        if finding in ("same", "random"):
            self.unsent[worker].append(
                evt.StepDiffered(
                    worker=worker,
                    generation=generation,
                    step=STEP,
                    comparison=with_other_batches(None)
                    if self.world.migrates
                    else StepComparison(loss_difference=0.2),
                    result="same" if finding == "same" else str(worker),
                )
            )
            return
        fault = RecoveryFault(finding)
        self.is_tainted = fault is RecoveryFault.LOST_STATE
        self.unsent[worker].append(
            evt.RestoreFailed(worker=worker, rank=1, reason=finding, fault=fault, has_trained=self.is_tainted)
        )
        self.exit(worker)

    def answer(self) -> None:
        self.send(self.of_agent.pop(0))

    def deliver(self, worker: int) -> None:
        event = self.unsent[worker].pop(0)
        if isinstance(event, evt.WorkerExited):
            del self.unsent[worker], self.sent[worker]
        elif isinstance(event, (evt.WorkerIdle, evt.StateReceived, evt.StepDiffered)):
            self.sent[worker].append(event)
        self.send(event)

    def crash(self, worker: int) -> None:
        self.crashes -= 1
        self.exit(worker)

    def restart_controller(self) -> None:
        """The agent resends the reports that a new controller needs. It has no use for answers to the old one."""
        self.restarts -= 1
        self.machine = JobMachine.resume(self.machine.config, self.ledger)
        self.of_agent = [event for event in self.of_agent if isinstance(event, evt.CheckpointCommitted)]
        for worker, events in self.sent.items():
            self.unsent[worker][:0] = events
            events.clear()
        self.send(evt.AgentJoined(node="node0", peer="node0:1", slots=3, workers=tuple(self.unsent)))
        if 0 in self.unsent:
            self.send(evt.NodeProgressed(node="node0", generation=0, published=STEP, steps={0: STEP}))


@dataclass
class FailedRecoveryModel:
    """Generates the states until the job goes on or ends. A mutant `replaces` functions of the controller."""

    world: FailedRecoveryWorld
    replaces: Mapping[str, Any] = field(default_factory=dict)

    def start(self) -> FailedRecoveryState:
        return FailedRecoveryState(self.world)

    def moves(self, state: FailedRecoveryState) -> Iterator[tuple[str, FailedRecoveryState, bool]]:
        if state.outcome:
            return
        pickled = pickle.dumps(state)

        def after(method, *arguments) -> FailedRecoveryState:
            new = pickle.loads(pickled)  # noqa: S301 - faster than deepcopy
            with contextlib.ExitStack() as stack:
                for target, replacement in self.replaces.items():
                    stack.enter_context(mock.patch(target, replacement))
                method(new, *arguments)
            return new

        if state.of_agent:
            yield f"the controller receives {state.of_agent[0]}", after(FailedRecoveryState.answer), False
        for worker, events in state.unsent.items():
            if events:
                yield (
                    f"the controller receives {events[0]}",
                    after(FailedRecoveryState.deliver, worker),
                    False,
                )
            if state.crashes and worker in state.has_repeated and state.is_running(worker):
                yield f"CRASH of w{worker}", after(FailedRecoveryState.crash, worker), True
        if (state.machine.state.recovery.gather_until_s or 0.0) > state.now_s:
            yield "the wait for further exits ends", after(FailedRecoveryState.end_gathering), False
        if state.restarts:
            yield "CONTROLLER RESTART", after(FailedRecoveryState.restart_controller), True

    def violation(self, state: FailedRecoveryState) -> str:
        if state.is_tainted and STEP in state.saved_steps:
            return "wrong state is saved"
        has_target_crashed = state.outcome == "source goes on" and state.crashes < self.world.crashes
        if state.outcome not in ("", self.world.outcome) and not has_target_crashed:
            return f"the outcome is {state.outcome}"
        return state.bad

    def is_goal(self, state: FailedRecoveryState) -> bool:
        return bool(state.outcome)


HIDDEN = FailedRecoveryWorld("same", "saved end", has_checkpoint=True)
RANDOM = FailedRecoveryWorld("random", "accepted")
LOST = FailedRecoveryWorld(RecoveryFault.LOST_STATE, "rollback", has_checkpoint=True)
RANDOM_LOADER = FailedRecoveryWorld("random", "accepted", migrates=True)
QUICK = {
    "failed recovery: a random loader migrates": RANDOM_LOADER,
    "failed recovery: hidden state": HIDDEN,
    "failed recovery: a random script": RANDOM,
    "failed recovery: lost state": LOST,
    "failed recovery: another path": FailedRecoveryWorld(RecoveryFault.REPEATED_STEP, "restart"),
    "failed recovery: a bad snapshot": FailedRecoveryWorld(
        RecoveryFault.SNAPSHOT, "rollback", has_checkpoint=True
    ),
}
FULL = {
    "failed recovery: two restarts": FailedRecoveryWorld("same", "saved end", restarts=2),
    "failed recovery: a wrong loader migrates": FailedRecoveryWorld("same", "saved end", migrates=True),
}
MUTANTS = {
    "failed recovery: retire the source": Mutant(
        RANDOM_LOADER,
        "the outcome is source goes on",
        {"replaces": {f"{_CORE}.retries.differences.retire_donors": lambda *_: None}},
    ),
    "failed recovery: ask further workers": Mutant(
        HIDDEN,
        "the outcome is accepted",
        {"replaces": {f"{_CORE}.retries.differences.can_restore": lambda *_: False}},
    ),
    "failed recovery: only the user goes on": Mutant(
        HIDDEN,
        "the outcome is restart",
        {"replaces": {f"{_CORE}.failed_recovery.RecoveryFault": mock.Mock(HIDDEN_STATE=None)}},
    ),
}
SUITE = Suite(FailedRecoveryModel, QUICK, FULL, MUTANTS)
