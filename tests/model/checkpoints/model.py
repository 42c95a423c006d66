"""Adds checkpoint saves to the model of model-aware mode.

Each worker has a production `CheckpointControl`, whose requests share the commit barrier with planned switches. The
production `JobMachine` replaces the modelled controller. The added invariants: a checkpoint has every rank's part
of one state, checkpoints are committed in order, nothing waits for a timeout, and neither a stop nor a resize
loses a step unless a survivor dies during the emergency save, or only a silent rank has it. A job that does not grow after all trains on.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

from keepstep.core import actions as act
from keepstep.core import events as evt
from keepstep.core.types import Generation
from keepstep.core.worker.events import BarrierPassed, CollectiveFailed, PlanAnnounced, SafePointReached
from keepstep.core.worker.phase import WorkerPhase as P
from keepstep.worker.session.checkpoint_control import CheckpointControl
from tests.model.checkpoints.controller import OFFERS_DUE, SAVE_DUE, STEP_DUE, Controllers
from tests.model.checkpoints.session import BlockedError, Session
from tests.model.checkpoints.world import Part, Saver, SaveState, SaveWorld, copy_of
from tests.model.model import Model
from tests.model.world import Move, Process, lineage_of
from tests.unit.core.checkpointing_job import SPEC


class SaveModel(Model):
    """Generates the states of a job that saves checkpoints. Mutants replace `control`."""

    world: SaveWorld

    def __init__(self, world: SaveWorld, control: type[CheckpointControl] = CheckpointControl) -> None:
        super().__init__(world)
        self.control_class = control
        self.ranks = range(len(world.shards))
        self.controllers = Controllers(world)

    def empty_state(self) -> SaveState:
        world, state = self.world, SaveState()
        sessions = (Session(self.machine(x)) for x in range(len(self.ranks) + world.spares))
        state.savers = tuple(Saver(self.control_class(one, SPEC, print, print)) for one in sessions)
        state.job, state.allowed_steps = self.controllers.first, world.fault_steps
        state.budget = {"save": world.save, "stop": world.stop, "join": world.join, "leave": world.leave}
        return state

    # ---- moves ----------------------------------------------------------------------------------

    def moves(self, state: SaveState) -> Iterator[Move]:
        if state.job.state.lifecycle.stopping or state.job.state.lifecycle.restarting:
            return
        moves = list(super().moves(state))
        yield from moves
        idle = all(fault for *_, fault in moves)
        if idle and not self.is_goal(state) and state.allowed_steps < self.world.steps:
            yield self.move(state, "training continues", self.allow_step)

    def allow_step(self, state: SaveState) -> None:
        state.allowed_steps += 1

    def gradient_moves(self, state: SaveState, x: int, go: Callable) -> Iterator[Move]:
        if state.processes[x].machine.step_count < state.allowed_steps:
            yield from super().gradient_moves(state, x, go)

    def worker_moves(self, state: SaveState, x: int, process: Process) -> Iterator[Move]:
        saver, generation = state.savers[x], process.machine.generation
        if x in state.hung:
            return
        yield from super().worker_moves(state, x, process)
        # A hang before the stop is a delay until then. One in the middle of a save is left to its timeout.
        is_in_step = process.machine.phase is P.RUN and process.stage != "held" and not saver.writes
        if len(state.hung) < self.world.hang and is_in_step and state.job.state.checkpoints.last:
            yield self.move(state, f"HANG w{x}", partial(self.hang, x=x), True)
        if (
            process.stage == "held"
            and saver.control._released == saver.control._begun
            and process.machine.phase is P.RUN
        ):
            yield self.move(state, f"w{x} is released", partial(self.begin, x=x))
        if saver.writes:
            yield self.move(state, f"w{x} has written {saver.writes[0].name}", partial(self.write, x=x))
        if saver.commands:
            command, newer = saver.commands[0], state.ledger[generation.number + 1 if generation else 0 :]
            if isinstance(command, act.RescueCheckpoint):
                # An emergency save is the last message, so it follows every announcement.
                if any(entry.announced and x in entry.generation.members for entry in newer):
                    return
                if command.name and process.machine.phase is P.VOTE:
                    return  # the thread that would write is waiting for the other votes
            yield self.move(state, f"w{x} receives {command}", partial(self.receive, x=x))

    def hang(self, state: SaveState, x: int) -> None:
        state.hung |= {x}

    def controller_moves(self, state: SaveState) -> Iterator[Move]:
        go = partial(self.move, state)
        for x, saver in enumerate(state.savers):
            if saver.reports:
                yield go(f"the controller receives {saver.reports[0]}", partial(self.deliver, x=x))
        job = state.job.state
        if self.world.is_impatient and (last := job.checkpoints.last) is not None:
            event = STEP_DUE if last.emergency_save is None else OFFERS_DUE
            # An expiry without an effect must not count as a way forward.
            if any(isinstance(a, act.RescueCheckpoint) for a in self.controllers.step(state.job, event)[1]):
                yield go(event, partial(self.expire, event=event))
        if job.checkpoints.last is not None and not job.checkpoints.last.shrinks:
            return
        if state.budget["join"]:
            yield go(
                "JOIN", partial(self.spend, kind="join", events=[evt.AgentJoined(node="new", slots=1)]), True
            )
        elif state.budget["leave"]:
            yield go(
                "LEAVE",
                partial(self.spend, kind="leave", events=[evt.AgentLost(node="new", reason="")]),
                True,
            )
        for kind, event in (("save", SAVE_DUE), ("stop", evt.StopRequested(signal="SIGTERM"))):
            if state.budget[kind]:
                yield go(kind.upper(), partial(self.spend, kind=kind, events=[event]), True)
        if state.budget["plan"] and job.incident is None and job.spares():
            for rank, source in enumerate(state.ledger[-1].generation.ranks):
                target = job.spares()[0].number
                events = [
                    evt.MigrationRequested(rank=rank),
                    evt.MigrationSourceReady(worker=source, target=target, address=""),
                    evt.MigrationTargetReady(worker=target, rank=rank),
                ]
                yield go(f"MIGRATE rank {rank}", partial(self.spend, kind="plan", events=events), True)

    def migration_source(self, state: SaveState, plan: Generation, x: int) -> None:
        """Leave out the copy ahead of a switch, which does not involve saves."""

    # ---- the controller and its agent -----------------------------------------------------------

    def spend(self, state: SaveState, kind: str, events: list[Any]) -> None:
        state.budget[kind] -= 1
        for event in events:
            self.control_job(state, event)

    def expire(self, state: SaveState, event: str) -> None:
        if event == OFFERS_DUE:
            state.dropped |= state.job.state.checkpoints.last.emergency_save.asked
        self.control_job(state, event)

    def deliver(self, state: SaveState, x: int) -> None:
        event, *rest = state.savers[x].reports
        state.change(x, reports=tuple(rest))
        self.control_job(state, event)

    def post(self, state: SaveState, x: int, event: object, *, at_once: bool = False) -> None:
        """Send a worker's report. One whose cause is a move of its own needs no further delay."""
        state.change(x, reports=(*state.savers[x].reports, event))
        while at_once and state.savers[x].reports:
            self.deliver(state, x)

    def control_job(self, state: SaveState, event: Any) -> None:
        state.job, actions = self.controllers.step(state.job, event)
        for action in actions:
            match action:
                case act.Announce():
                    self.announce(state, action)
                case (
                    act.SaveCheckpoint(worker=x)
                    | act.RescueCheckpoint(worker=x)
                    | act.ContinueTraining(worker=x)
                ):
                    state.change(x, commands=(*state.savers[x].commands, action))
                case act.KillWorker(worker=x) if x in state.job.state.moves.retired:
                    self.retire(state, x)
                case act.DiscardCheckpoint(name=name):
                    state.disk = frozenset(part for part in state.disk if part.name != name)
                case act.CommitCheckpoint():
                    self.commit(state, action)

    def announce(self, state: SaveState, action: act.Announce) -> None:
        generation = action.generation
        if generation.number == len(state.ledger):
            self.append(state, generation, set(state.ledger[-1].generation.members) - set(generation.members))
        state.entry(generation.number).announced = not action.ahead

    def commit(self, state: SaveState, action: act.CommitCheckpoint) -> None:
        parts = {part for part in state.disk if part.name == action.name}
        found = sorted((part.rank, lineage_of(part.content).digest, len(part.content)) for part in parts)
        if found != [(rank, action.lineage, action.step) for rank in self.ranks]:
            state.bad = f"{action.name} is committed with the parts {sorted(parts)}"
        elif action.step < state.committed:
            state.bad = f"{action.name} is committed after step {state.committed}"
        state.disk, state.committed = state.disk - parts, action.step
        self.control_job(state, evt.CheckpointCommitted(node=action.node, name=action.name))

    # ---- the workers ----------------------------------------------------------------------------

    @contextlib.contextmanager
    def control(self, state: SaveState, x: int) -> Iterator[CheckpointControl]:
        """Yield a writable copy of a worker's `CheckpointControl`, and then carry out its effects."""
        process, control, sent = state.process(x), copy_of(state.savers[x].control), []
        session = control._session = control.emergency_saver = Session(process.machine)
        control._send, control._fail = sent.append, lambda reason: self.abort_step(state, x)
        state.change(x, control=control)
        with contextlib.suppress(BlockedError):
            yield control
        state.disk |= {Part(name, rank, process.content) for name, rank in session.rescued}
        for event in sent:
            written = isinstance(event, evt.CheckpointWritten)
            at_once = not isinstance(event, evt.CheckpointStarted)
            self.post(state, x, replace(event, seconds=0.0) if written else event, at_once=at_once)

    def receive(self, state: SaveState, x: int) -> None:
        command, *rest = state.savers[x].commands
        state.change(x, commands=tuple(rest))
        if isinstance(command, act.RescueCheckpoint) and not state.ledger[-1].announced:
            self.take(state, x, PlanAnnounced(generation=state.ledger[-1].generation))  # it was sent earlier
        with self.control(state, x) as control:
            if isinstance(command, act.SaveCheckpoint):
                control._on_request(command)
            elif isinstance(command, act.ContinueTraining):
                control._on_continue(command)
            else:
                control._on_emergency_save(command)
                control.serve_emergency_save()

    def contribute(self, state: SaveState, x: int, kind: int, value: int = 0) -> None:
        if kind == 2:
            with self.control(state, x) as control:
                value = control.encode(value)
        super().contribute(state, x, kind, value)

    def pass_gate(self, state: SaveState, x: int) -> None:
        machine = state.processes[x].machine
        with self.control(state, x) as control:
            pending = control.decode(state.ledger[machine.generation.number].gates[machine.step_count])
        self.take(state, x, BarrierPassed(pending=pending))
        self.finish_update(state, x)
        if state.job.state.incident is not None and x not in state.job.state.progress.resumed:
            self.post(
                state, x, evt.Resumed(worker=x, generation=machine.generation.number, step=1), at_once=True
            )

    def begin(self, state: SaveState, x: int) -> None:
        """Start the save that is due, and then the next step unless the job is stopping."""
        process = state.process(x)
        if not process.alive or process.machine.phase is not P.RUN:
            return
        process.stage = "held"
        with self.control(state, x) as control:
            if control.due:
                name = control.begin(process.machine.step_count, process.machine.lineage.digest)
                part = Part(name, process.machine.generation.rank_of(x), process.content)
                state.change(x, writes=(*state.savers[x].writes, part))
            control.hold()
            super().begin(state, x)

    def write(self, state: SaveState, x: int) -> None:
        part, *rest = state.savers[x].writes
        state.change(x, writes=tuple(rest))
        state.disk |= {part}
        with self.control(state, x) as control:
            control.written(part.name, part.rank)

    def connect(self, state: SaveState, x: int, generation: Generation) -> None:
        if generation.number <= state.savers[x].control.abandoned_generation:
            return  # `Session.next_action` withholds the action
        if state.processes[x].stage == "held":
            with self.control(state, x) as control:
                control.hold()  # it returns, now that the worker has left its generation
        super().connect(state, x, generation)
        if generation.planned and x in generation.donors:
            self.post(
                state, x, evt.MigrationSourceStopped(worker=x, generation=generation.number), at_once=True
            )

    def abort_step(self, state: SaveState, x: int) -> None:
        self.take(state, x, CollectiveFailed(reason="rescue"))
        self.take(state, x, SafePointReached())

    def fail(self, state: SaveState, x: int, spent: int = 0) -> None:
        super().fail(state, x, spent)
        number = state.processes[x].machine.generation.number
        self.post(state, x, evt.FailureReported(worker=x, generation=number, reason="closed"), at_once=True)

    def crash(self, state: SaveState, x: int) -> None:
        super().crash(state, x)
        state.rescuer_lost |= state.savers[x].control._position is not None
        lost = evt.AgentLost(node=f"node{x}", reason="")
        self.post(state, x, lost if self.world.is_elastic else evt.WorkerExited(worker=x, status=-9))

    # ---- invariants -----------------------------------------------------------------------------

    def violation(self, state: SaveState) -> str:
        if found := super().violation(state):
            return found
        job = state.job.state
        if job.lifecycle.over or (job.lifecycle.restarting and not job.resize.first_worker):
            return "the job ends or rolls back"
        counted = (p for x, p in enumerate(state.processes) if p.alive and x not in state.dropped)
        steps = max((len(p.content) for p in counted if p.content is not None), default=0)
        if job.lifecycle.restarting and state.committed < steps and not state.rescuer_lost:
            return f"the resize loses step {steps}"
        saved = job.lifecycle.stopping and "is saved" in job.lifecycle.stopping.reason
        if job.lifecycle.stopping and (state.committed < steps if saved else not state.rescuer_lost):
            return f"the stop loses step {steps}: {job.lifecycle.stopping.reason}"
        return ""

    def is_goal(self, state: SaveState) -> bool:
        """Return whether the job has stopped or resizes, or trains and is free to start its next save."""
        job, newest = state.job.state, state.ledger[-1].generation
        if job.lifecycle.stopping or job.lifecycle.restarting:
            return True
        if job.resize.save or any(p.alive and p.stage == "held" for p in state.processes):
            return False
        checkpoints = job.checkpoints
        blocked = any(save.generation == newest.number for save in checkpoints.saves.values())
        ranks = [state.processes[x] for x in newest.ranks]
        return not (blocked or checkpoints.request or checkpoints.last or job.incident) and all(
            p.alive and p.machine.generation is newest and p.machine.step_count == state.allowed_steps
            for p in ranks
        )
