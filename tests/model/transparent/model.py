"""All interleavings of the threads, the controller and faults in transparent mode, within a world's bounds.

The model runs the production `WorkerMachine`, `compute_plan`, `compute_replay_plan`, `takeover` and rank maps.
The controller is the same as in model-aware mode, so its crashes and fenced workers are left to that model.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import combinations

from keepstep.core.state.generations import (
    generation_to_body,
    planned_generation,
    replacement_generation,
    vacant_ranks,
)
from keepstep.core.types import Generation, Lineage
from keepstep.core.worker.events import ReceiveState
from keepstep.core.worker.phase import MASKED
from keepstep.core.worker.phase import WorkerPhase as P
from tests.model.transparent.collectives import number_of
from tests.model.transparent.workers import Workers
from tests.model.transparent.world import Exchange, Record, Rules, State, Worker, World

Option = tuple[str, Callable[[State], object]]  # a move's label and effect


class TransparentModel(Workers):
    """Generates the initial state and the successors of each state."""

    are_ranks_alike = True  # any rank can stand for all in the first fault

    def __init__(self, world: World, rules: Rules | None = None) -> None:
        super().__init__(world, rules)
        self._generations: dict[str, Generation] = {}

    def empty_state(self) -> State:
        return State(self.world)

    def start(self) -> State:
        """Return the state right after a commit point, since a failure during setup restarts the job."""
        state = self.empty_state()
        self.append(state, Generation(number=0, ranks=tuple(self.ranks), fresh=True))
        state.exchanges[0] = Exchange(logs=frozenset((rank, 0) for rank in self.ranks))
        for x in self.ranks:
            self.interrupt(state, x, state.ledger[0])
            state.change(x, stage="segment")
            state.records[x] = (Record(0, Lineage().digest, None),)
        self.settle(state)
        for wanted in self.world.opening:
            (state,) = (new for label, new, _ in self.moves(state) if label.startswith(wanted))
        return state

    def moves(self, state: State) -> Iterator[tuple[str, State, bool]]:
        """Yield (label, successor, is_fault) for every enabled move."""
        if state.outcome:
            return
        is_confluent = self._is_confluent(state)
        for label, effect in self._options(state):
            yield (*self._apply(state, label, effect), False)
            if is_confluent:
                return
        if not any(state.budget.values()):
            return
        for kind, label, effect in self._faults(state):
            if state.budget[kind]:
                label, new = self._apply(state, label, effect)
                new.budget[kind] -= 1
                yield label, new, True

    def _apply(self, state: State, label: str, effect: Callable[[State], object]) -> tuple[str, State]:
        new = state.copy()
        detail = effect(new)
        self.settle(new)
        self.check_move(state, new)
        return f"{label}: {detail}" if detail else label, new

    def _is_confluent(self, state: State) -> bool:
        """Return whether nothing can be interrupted any more, so that one order of the moves stands for all."""
        newest = state.ledger[-1]
        if self.world.fine or any(state.budget.values()) or newest.donors:
            return False
        workers = [state.workers[x] for x in newest.ranks]
        if not all(w and number_of(w) == newest.number and w.machine.phase is not P.WAIT for w in workers):
            return False
        plan = self.replay_plan(state, newest.number, self.target_step(state, newest.number))
        return plan is not None and not plan.restart

    def _options(self, state: State) -> Iterator[Option]:
        for x, worker in state.live():
            if worker.stage != "finished":
                yield from self._recovery_thread(state, x, worker)
                yield from self._training_thread(state, x, worker)
        yield from self._controller(state)

    def _recovery_thread(self, state: State, x: int, worker: Worker) -> Iterator[Option]:
        machine, number = worker.machine, number_of(worker)
        known = number if machine.next_generation is None else machine.next_generation.number
        needs_plan = machine.planned is None and machine.next_generation is None
        for new in state.ledger[known + 1 :]:
            if x not in new.members:
                continue
            if new.number in state.announced or number < 0:  # a target connects ahead
                yield f"w{x} is interrupted by g{new.number}", partial(self.interrupt, x=x, generation=new)
            elif needs_plan and (x in new.donors or machine._awaited_plan) and new.number == number + 1:
                # Other ranks act on a plan only after the barrier has signaled it.
                yield f"w{x} receives planned g{new.number}", partial(self.receive_plan, x=x, plan=new)
        if number < 0:
            return
        generation = state.ledger[number]
        if machine.phase is P.VOTE and len(state.exchanges[number].votes) == len(generation.members):
            if self.is_published(state, number, "votes"):
                yield f"w{x} learns the recovery plan of g{number}", partial(self.learn, x=x)
        elif isinstance(receive := self.state_to_get(state, worker), ReceiveState):
            for y in receive.sources:
                if (source := state.workers[y]) and source.serving and number_of(source) == number:
                    yield f"w{x} restores with the tensors of w{y}", partial(self.restore, x=x, source=y)
        elif machine.phase in (P.RUN, P.IN_BARRIER, P.RECEIVE):
            action = self.agreed_action(state, worker)
            if isinstance(action, self.takeover.Restart):
                yield f"w{x} exits, because its log is trimmed", partial(self.restart, x=x, action=action)

    def _training_thread(self, state: State, x: int, worker: Worker) -> Iterator[Option]:
        phase, step, done = worker.machine.phase, len(worker.updates), len(worker.log)
        if not self.rules.scratch:
            for index, seen in enumerate(worker.log):
                if (again := self.result(state, worker, index)) not in (None, seen):
                    yield (
                        f"w{x} repeats {step}.{index}",
                        partial(self.complete, x=x, result=again, index=index),
                    )
        if worker.stage == "returned":
            yield f"w{x} acts on the barrier's result", partial(self.pass_barrier, x=x)
        elif phase in MASKED:
            yield f"w{x} applies update {step}", partial(self.update, x=x)
        elif worker.stage == "segment" and done < len(self.script(step)):
            if (result := self.result(state, worker, done)) is not None:
                yield f"w{x} completes {step}.{done}", partial(self.complete, x=x, result=result, index=done)
        elif phase is P.RUN and worker.stage in ("segment", "barrier"):
            yield f"w{x} reaches commit point {step}", partial(self.store, x=x)
        elif phase is P.RUN and worker.stage == "stored":
            yield f"w{x} enters barrier {step}", partial(self.enter_barrier, x=x)
        elif phase is P.IN_BARRIER and (result := self.result(state, worker, done)) is not None:
            yield f"w{x} passes barrier {step}", partial(self.leave_barrier, x=x, signal=result[0])

    def _faults(self, state: State) -> Iterator[tuple[str, str, Callable[[State], object]]]:
        """Yield the faults, and the other events that the world has a budget for."""
        newest = state.ledger[-1]
        symmetric = self.are_ranks_alike and not self.world.plan and not self.faults_spent(state)
        for x, worker in state.live()[: 1 if symmetric else None]:
            yield "crash", f"CRASH w{x}", partial(self.crash, x=x)
            if (
                worker.machine.phase in (P.RUN, P.IN_BARRIER, P.VOTE, P.RECEIVE)
                and worker.stage != "finished"
            ):
                yield "flaky", f"w{x} sees a spurious failure", partial(self.fail, x=x)
        if newest.number not in state.announced:
            yield "timeout", f"TIMEOUT forces g{newest.number}", self.announce
        elif state.budget["plan"] and not newest.donors and self._has_resumed(state):
            for rank in sorted({self.world.shards.index(shard) for shard in self.world.shards}):
                plan = planned_generation(newest, {rank: len(state.workers)})
                yield "plan", f"PLAN g{plan.number}: {plan.ranks}", partial(self.append, generation=plan)

    # ---- the controller -------------------------------------------------------------------------

    def _controller(self, state: State) -> Iterator[Option]:
        newest = state.ledger[-1]
        finished = [w.stage == "finished" for _, w in state.live() if w.machine.worker in newest.members]
        if any(finished) and ((self.rules.release and self.rules.exit_barrier) or self._all_finished(state)):
            yield "the controller ends the job", self.finish
        lost = [x for x in newest.members if state.workers[x] is None and x not in state.retired]
        failed = [number_of(w) for _, w in state.live() if w.machine.phase is P.WAIT]
        choices = [gone for count in range(len(lost)) for gone in combinations(lost, count + 1)]
        for gone in choices or ([()] if newest.number in failed else []):
            first = len(state.workers)
            spares = range(first, first + len(vacant_ranks(newest, gone, state.retired)))
            new = replacement_generation(newest, gone, spares, state.retired)
            yield f"the controller appends g{new.number}: {new.ranks}", partial(self.append, generation=new)
        if not lost and newest.number not in state.announced and newest.number - 1 in failed:
            yield f"the controller announces planned g{newest.number}", self.announce
        if newest.donors.keys() - state.retired and self._has_resumed(state):
            yield "the controller retires the source", self.retire

    def _all_finished(self, state: State) -> bool:
        return all((w := state.workers[x]) and w.stage == "finished" for x in state.ledger[-1].ranks)

    def _has_resumed(self, state: State) -> bool:
        newest = state.ledger[-1]
        workers = [state.workers[x] for x in newest.ranks]
        return all(
            w and number_of(w) == newest.number and w.machine.phase in (P.RUN, P.IN_BARRIER) for w in workers
        )

    def append(self, state: State, generation: Generation) -> None:
        state.ledger.append(self._generations.setdefault(repr(generation_to_body(generation)), generation))
        state.exchanges.append(Exchange())
        if not generation.planned:
            self.announce(state)
        for x in range(len(state.workers), max(generation.ranks) + 1):
            shard = self.world.shards[generation.ranks.index(x)]
            state.workers.append(Worker(self.machines.new(x, shard)))
            state.records.append(())

    def announce(self, state: State) -> None:
        state.announced |= {state.ledger[-1].number}

    def retire(self, state: State) -> None:
        state.retired = state.retired.union(state.ledger[-1].donors)
        for x in state.retired:
            state.workers[x] = None

    def finish(self, state: State) -> None:
        self.check_release(state)
        state.outcome = "finished"

    def crash(self, state: State, x: int) -> None:
        state.workers[x] = None
