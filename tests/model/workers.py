"""The workers' moves: pass an event to the production state machine and simulate its actions."""

from __future__ import annotations

from keepstep.core.types import Generation, Lineage, Vote
from keepstep.core.worker.events import (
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
    Publish,
    RedoStep,
    SafePointReached,
    StateAdopted,
    VotesCounted,
    WorkerMachineEvent,
)
from keepstep.core.worker.phase import MASKED
from keepstep.core.worker.phase import WorkerPhase as P
from keepstep.core.worker.recovery_plan import count_votes
from tests.model.invariants import Invariants
from tests.model.world import Content, Process, State, lineage_of


class Workers(Invariants):
    """Adds workers, votes and state transfers to the model."""

    def take(self, state: State, x: int, event: WorkerMachineEvent) -> None:
        """Pass an event to worker `x` and simulate the resulting actions."""
        process = state.process(x)
        for action in process.machine.step(event):
            match action:
                case EnterBarrier():
                    self.contribute(state, x, 2, action.pending)
                case Connect():
                    self.connect(state, x, action.generation)
                case CastVote():
                    self.vote(state, x, action.vote)
                case ApplyUpdate():
                    process.stage = "passed"
                case RedoStep():
                    process.gradients = -1
                case Publish() if not process.fenced:
                    state.published = max(state.published, action.step)
                case Leave():
                    process.destroyed = process.content is not None and not process.fenced
                    process.alive, process.content = False, None
                case _:
                    pass

    def contribute(self, state: State, x: int, kind: int, value: int = 0) -> None:
        process = state.processes[x]
        assert process.machine.generation is not None
        entry = state.entry(process.machine.generation.number)
        step = process.machine.step_count
        entry.position[x] = 2 * step + kind
        if kind == 2:
            entry.gates[step] = max(entry.gates.get(step, 0), value)

    def begin(self, state: State, x: int) -> None:
        """Start a step. In a coarse world the compute phase is unobservable, so it is skipped."""
        process = state.process(x)
        if not process.alive or process.machine.phase is not P.RUN:
            return
        process.gradients, process.stage = -1, "compute"
        if not self.world.fine and process.machine.step_count < self.world.steps:
            self.send(state, x)

    def send(self, state: State, x: int) -> None:
        self.contribute(state, x, 1)
        state.process(x).stage = "sent"

    def interrupt(self, state: State, x: int, number: int) -> None:
        process = state.process(x)
        if process.machine.phase in MASKED:  # only mutants reach this
            begun = process.stage == "applied"
            process.machine.abort_update(begun)  # type: ignore[attr-defined]
            if begun:
                process.content, process.torn, process.destroyed = None, False, True
            elif process.machine.loud:  # type: ignore[attr-defined]
                process.late = process.gradients
        self.take(state, x, Interrupted(generation=state.ledger[number].generation))
        if state.processes[x].machine.phase is P.ABORTING:
            self.take(state, x, SafePointReached())

    def connect(self, state: State, x: int, generation: Generation) -> None:
        """Connect and vote in one move, since a member's state cannot change in between."""
        process = state.process(x)
        process.machine.shard = self.world.shards[generation.rank_of(x) or 0]
        process.stage = ""
        base = state.ledger[generation.number - 1].generation if generation.number else None
        if generation.planned and base is not None and x in base.members:
            state.entry(generation.number).announced = True  # its progress report triggers the announcement
        self.take(state, x, Connected(generation=generation.number))
        if generation.fresh:
            self.load(state, x, generation)
            self.begin(state, x)

    def vote(self, state: State, x: int, vote: Vote) -> None:
        process = state.processes[x]
        assert process.machine.generation is not None
        entry = state.entry(process.machine.generation.number)
        entry.votes[x] = vote
        if len(entry.votes) == len(entry.generation.members):
            self.check_rollback(state, entry)

    def complete(self, state: State, x: int) -> None:
        process = state.process(x)
        assert process.machine.generation is not None
        process.gradients = process.machine.generation.number
        self.take(state, x, GradientsCompleted())

    def pass_gate(self, state: State, x: int) -> None:
        process = state.processes[x]
        assert process.machine.generation is not None
        entry = state.ledger[process.machine.generation.number]
        self.take(state, x, BarrierPassed(pending=entry.gates[process.machine.step_count]))
        if not self.world.fine:
            self.finish_update(state, x)

    def finish_update(self, state: State, x: int) -> None:
        self.apply(state, x)
        self.end_block(state, x)

    def apply(self, state: State, x: int) -> None:
        process = state.process(x)
        assert process.content is not None
        if process.gradients < 0:
            state.bad = f"w{x} applies gradients that it does not hold"
        process.content, process.gradients = (*process.content, process.gradients), -1
        process.torn, process.stage = True, "applied"

    def end_block(self, state: State, x: int) -> None:
        process = state.process(x)
        process.torn, process.stage = False, ""
        self.save(state, process)
        self.take(state, x, BlockEnded())
        self.begin(state, x)

    def learn(self, state: State, x: int) -> str:
        process = state.processes[x]
        assert process.machine.generation is not None
        entry = state.ledger[process.machine.generation.number]
        decided = self.decide(tuple(entry.votes.values()))
        has_rank = x in entry.generation.ranks
        if (
            decided.target is not None
            and has_rank
            and not process.fenced
            and decided.target < state.published
        ):
            live = max((len(c) for c in self.live_contents(state, entry)), default=-1)
            if not self.rules.announce or live >= state.published:
                state.bad = f"the job went back from step {state.published} to {decided.target}, silently"
            state.published = decided.target
        self.take(
            state,
            x,
            VotesCounted(generation=entry.generation.number, tally=count_votes(tuple(entry.votes.values()))),
        )
        process = state.processes[x]
        if process.machine.phase is P.ROLLING_FORWARD and not self.world.fine:
            self.finish_update(state, x)
        self.begin(state, x)
        if process.machine.phase is P.DONOR and not process.machine.has_state:
            process.content = None
        return f"{decided.courses[x]}@{decided.target}"

    def apply_late(self, state: State, x: int) -> None:
        """Apply an update that continued after its worker had voted without counting it."""
        process = state.process(x)
        if process.content is not None:
            process.content = (*process.content, process.late)
        process.late = -1

    def start_worker(self, state: State) -> int:
        """Add an idle process, and return its number."""
        x = len(state.processes)
        state.processes.append(Process(self.machine(x)))
        return x

    def stop_waiting(self, state: State, x: int) -> None:
        """End a worker whose wait for a restart has timed out, and start a spare on its slot."""
        process = state.process(x)
        process.alive, process.content = False, None
        self.start_worker(state)

    # ---- checkpoints ----------------------------------------------------------------------------

    def save(self, state: State, process: Process) -> None:
        """Save the worker's shard, even if it is fenced, at the end of the world's checkpoint step."""
        if process.content is None or len(process.content) != self.world.checkpoint:
            return
        kept = state.saved
        if not self.rules.cktag:  # one file per shard and step; the last writer wins
            kept = frozenset(shard for shard in kept if shard[0] != process.shard)
        state.saved = kept | {(process.shard, process.content)}

    def checkpoints(self, state: State) -> dict[str, dict[str, Content]]:
        """Return the contents by shard of every checkpoint that looks complete, newest last.

        A checkpoint's name is the lineage digest in its manifest, which is that of the first shard.
        """
        shards, first = set(self.world.shards), self.world.shards[0]
        if self.rules.cktag:
            contents = sorted({content for _, content in state.saved})
            found = [{shard: part for shard, part in state.saved if part == content} for content in contents]
        else:
            found = [dict(state.saved)]
        return {lineage_of(parts[first]).digest: parts for parts in found if set(parts) == shards}

    def load(self, state: State, x: int, generation: Generation) -> None:
        """Load the checkpoint that a fresh generation names, or start at step 0 if it names none."""
        process, checkpoints = state.process(x), self.checkpoints(state)
        name = generation.checkpoint if self.rules.cknamed else next(reversed(checkpoints), "")
        process.content, process.shard = (), process.machine.shard
        state.loading -= {x}
        if name:
            process.content, step = checkpoints[name][process.shard], self.world.checkpoint
            self.take(state, x, StateAdopted(step=step, lineage=Lineage(name, step)))

    # ---- state transfers ------------------------------------------------------------------------

    def first_byte(self, state: State, x: int) -> None:
        process = state.process(x)
        process.content, process.torn, process.gradients = None, True, -1
        self.take(state, x, CopyStarted())

    def last_byte(self, state: State, x: int, y: int) -> None:
        process, source = state.process(x), state.processes[y]
        process.content, process.shard, process.torn = source.content, source.shard, False
        self.take(state, x, CopyCompleted())
        self.begin(state, x)

    def migration_source(self, state: State, plan: Generation, x: int) -> int | None:
        """Return the migration source of target `x`, if its state is not being updated."""
        for donor, rank in plan.donors.items():
            source = state.processes[donor]
            still = source.alive and source.machine.phase not in MASKED and not source.torn
            if plan.ranks[rank] == x and still and source.content is not None:
                return donor
        return None

    def adopt(self, state: State, x: int, y: int) -> None:
        """Give `x` the state of `y`, as a pre-copy followed by the source's gradients would."""
        process, source = state.process(x), state.processes[y]
        process.content, process.shard, process.torn = source.content, source.shard, False
        process.machine.shard = source.shard
        lineage = source.machine.lineage
        self.take(state, x, StateAdopted(step=source.machine.step_count, lineage=lineage))

    def fail(self, state: State, x: int, spent: int = 0) -> None:
        state.budget["flaky"] -= spent
        self.take(state, x, CollectiveFailed(reason="closed"))
        if state.processes[x].machine.phase is P.ABORTING:
            self.take(state, x, SafePointReached())

    def crash(self, state: State, x: int) -> None:
        process = state.process(x)
        process.alive, process.content, process.destroyed = False, None, False
        state.budget["crash"] -= 1
