"""The driver: what a worker's training thread and recovery thread do with the production state machine."""

from __future__ import annotations

from keepstep.core.types import Course, Generation, Vote
from keepstep.core.worker.events import (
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
    PlanAnnounced,
    PlanDue,
    SafePointReached,
    ServeState,
    VotesCounted,
    WorkerMachineEvent,
)
from keepstep.core.worker.phase import WorkerPhase as P
from keepstep.core.worker.recovery_plan import VoteTally, count_votes
from keepstep.core.worker.takeover import RankAfterVote, Restart
from tests.model.transparent.collectives import number_of, rank_of
from tests.model.transparent.invariants import Invariants
from tests.model.transparent.world import (
    Exchange,
    Machines,
    Record,
    Result,
    Rules,
    State,
    Update,
    Worker,
    World,
)


class Workers(Invariants):
    """Adds the effects of the workers' moves to the model."""

    def __init__(self, world: World, rules: Rules | None = None) -> None:
        super().__init__(world, rules)
        self.machines = Machines()
        self._agreed_actions: dict[object, object] = {}
        self._tallies: dict[frozenset[Vote], VoteTally] = {}

    def tally(self, votes: frozenset[Vote]) -> VoteTally:
        if votes not in self._tallies:
            self._tallies[votes] = count_votes(sorted(votes, key=lambda vote: vote.worker))
        return self._tallies[votes]

    def dispatch(self, state: State, x: int, event: WorkerMachineEvent) -> None:
        machine, actions = self.machines.step(state.worker(x).machine, event)
        state.change(x, machine=machine)
        for action in actions:
            match action:
                case EnterBarrier():
                    state.change(x, stage="barrier", signal=action.pending)
                case Connect():
                    self.connect(state, x, action.generation)
                case CastVote():
                    self.vote(state, number_of(state.worker(x)), action.vote)
                case ServeState():
                    state.change(x, serving=True)
                case Leave():
                    state.workers[x] = None
        if machine.phase is P.ABORTING:
            self.dispatch(state, x, SafePointReached())

    def settle(self, state: State) -> None:
        """Take the actions whose timing no other worker can observe, and forget what none can read."""
        for x, worker in state.live():
            if worker.stage == "held" and (worker.machine.phase is P.RUN or not self.rules.hold_source):
                self.check_segment_start(state, worker)
                state.change(x, stage="segment")
            self.post(state, state.worker(x))
        oldest = min((max(number_of(worker), 0) for _, worker in state.live()), default=0)
        state.exchanges[:oldest] = [Exchange()] * oldest

    # ---- the recovery thread --------------------------------------------------------------------

    def interrupt(self, state: State, x: int, generation: Generation) -> None:
        self.dispatch(state, x, Interrupted(generation=generation))

    def fail(self, state: State, x: int) -> None:
        self.dispatch(state, x, CollectiveFailed(reason="closed"))

    def receive_plan(self, state: State, x: int, plan: Generation) -> None:
        self.dispatch(state, x, PlanAnnounced(generation=plan))
        self.dispatch(state, x, PlanDue(number=plan.number, step=None))

    def connect(self, state: State, x: int, generation: Generation) -> None:
        worker = state.worker(x)
        state.change(x, serving=False)
        if generation.planned and worker.stage != "warm":
            state.announced |= {generation.number}  # its progress report triggers that
        self.dispatch(state, x, Connected(generation=generation.number))

    def vote(self, state: State, number: int, vote: Vote) -> None:
        votes = state.exchanges[number].votes | {vote}
        state.exchanges[number] = state.exchanges[number]._replace(votes=votes)
        if len(votes) == len(state.ledger[number].members):
            self.check_target(state, number, self.decide(votes).target)
            # A real worker votes only once all have connected, so a missing target makes no donor stale.
            for x, worker in state.live():
                if x in state.ledger[number].donors and worker.stage != "held":
                    state.change(x, stale=True)

    def learn(self, state: State, x: int) -> str:
        """Count the votes, and send this rank's log state."""
        number = number_of(state.worker(x))
        votes = state.exchanges[number].votes
        plan = self.decide(votes)
        course = plan.courses[x]
        if course is Course.ROLLBACK:
            state.outcome = "rollback"
            return course
        self.dispatch(state, x, VotesCounted(generation=number, tally=self.tally(votes)))
        worker = state.worker(x)
        if (rank := rank_of(worker)) is not None:
            action = self.takeover.after_vote(self.facts(state, worker))
            if isinstance(action, self.takeover.Restart):
                self.restart(state, x, action)
                return f"{course}@{plan.target}, so it exits"
            exchange = state.exchanges[number]
            state.exchanges[number] = exchange._replace(
                logs=exchange.logs | {(rank, action.keeps_log * self.reported(worker))}
            )
            self.check_agreement(state, number)
        if course is Course.ROLL and not self.world.fine:
            self.update(state, x)
        return f"{course}@{plan.target}"

    def facts(self, state: State, worker: Worker) -> RankAfterVote:
        """Return what the recovery thread of a rank gathers after the vote."""
        x, number = worker.machine.worker, number_of(worker)
        votes = state.exchanges[number].votes
        plan = self.decide(votes)
        return self.takeover.RankAfterVote(
            worker=x,
            generation=state.ledger[number],
            recovery_plan=plan,
            sources=self.tally(votes).sources_for(x),
            is_replacement=worker.stage == "warm",
            # The real thread first waits for a roll, whose update ends the stale segment.
            is_stale=worker.stale and plan.courses[x] is not Course.ROLL,
        )

    def agreed_action(self, state: State, worker: Worker) -> object:
        """Return a rank's action once all ranks have sent their log states, and otherwise None."""
        number = number_of(worker)
        exchange = state.exchanges[number]
        if number <= 0 or len(exchange.logs) < len(self.ranks) or rank_of(worker) is None:
            return None
        if not self.is_published(state, number, "logs"):
            return None
        own = (worker.machine.worker, worker.stage == "warm", worker.stale)
        key = (id(state.ledger[number]), exchange.votes, exchange.logs, own)
        if key not in self._agreed_actions:
            plan = self.replay_plan(state, number, self.target_step(state, number))
            self._agreed_actions[key] = self.takeover.after_agreement(self.facts(state, worker), plan)
        return self._agreed_actions[key]

    def state_to_get(self, state: State, worker: Worker) -> object:
        """Return the `ReceiveState` or `RebuildState` that a replacement executes now, or None."""
        action = self.agreed_action(state, worker) if worker.machine.phase is P.RECEIVE else None
        return action.get_state if isinstance(action, self.takeover.Replay) else None

    def reported(self, worker: Worker) -> int:
        """Return the number of completed collectives that the worker's log reports."""
        return len(worker.log)

    def restart(self, state: State, x: int, action: Restart) -> None:
        self.check_restart(state, state.worker(x))
        state.workers[x] = None

    def restore(self, state: State, x: int, source: int) -> None:
        """Restore the rank's snapshot, and copy the tensors of `source` as of the plan's step."""
        self.restore_with(state, x, state.worker(source).updates)

    def restore_with(self, state: State, x: int, updates: tuple[Update, ...]) -> None:
        worker = state.worker(x)
        rank = rank_of(worker)
        plan = self.decide(state.exchanges[number_of(worker)].votes)
        assert rank is not None
        assert plan.lineage is not None
        predecessors = {generation.ranks[rank] for generation in state.ledger} - {x}
        records = [one for y in sorted(predecessors) for one in state.records[y]]
        record = next((one for one in reversed(records) if one.lineage == plan.lineage.digest), None)
        if record is None:
            state.bad = f"w{x} finds no snapshot of rank {rank} for step {plan.target}"
            return
        if len(updates) != plan.target or record.update != (updates[-1] if updates else None):
            state.bad = f"w{x} combines a snapshot with the tensors of another update"
        self.dispatch(state, x, CopyStarted())
        state.change(x, updates=updates, stage="segment")
        for y in predecessors:  # the earliest moment at which an agent may remove a dead worker's records
            if state.workers[y] is None:
                state.records[y] = ()
        if self.rules.own_record:
            state.records[x] = (record,)
        self.dispatch(state, x, CopyCompleted())

    # ---- the training thread --------------------------------------------------------------------

    def complete(self, state: State, x: int, result: Result, index: int) -> None:
        log = state.worker(x).log
        state.change(x, log=(*log[:index], result, *log[index + 1 :]))

    def store(self, state: State, x: int) -> None:
        """Store the snapshot of this commit point. There is none at the exit barrier."""
        worker = state.worker(x)
        step, lineage = len(worker.updates) + 1, worker.machine.next_lineage.digest
        if step <= self.world.steps and (self.rules.store_again or not worker.stored):
            kept = [
                one
                for one in state.records[x]
                if one.lineage != lineage and (one.step != step or not self.rules.record_per_step)
            ]
            state.records[x] = (*kept, Record(step, lineage, self.update_of(worker)))[-self.rules.records :]
        state.change(x, stage="stored", stored=lineage)
        if not self.world.fine:
            self.enter_barrier(state, x)

    def enter_barrier(self, state: State, x: int) -> None:
        worker = state.worker(x)
        if self.rules.check_lineage and worker.stored != worker.machine.next_lineage.digest:
            state.change(x, stage="segment")
        elif len(worker.updates) == self.world.steps and not self.rules.exit_barrier:
            state.change(x, stage="finished")
        else:
            self.dispatch(state, x, GradientsCompleted())

    def leave_barrier(self, state: State, x: int, signal: int) -> None:
        state.change(x, stage="returned", signal=signal)
        if not self.world.fine:
            self.pass_barrier(state, x)

    def pass_barrier(self, state: State, x: int) -> None:
        worker = state.worker(x)
        state.change(x, stage="barrier")
        if worker.machine.phase is not P.IN_BARRIER and self.rules.check_phase:
            return
        self.dispatch(state, x, BarrierPassed(pending=worker.signal))
        if len(worker.updates) == self.world.steps:
            state.change(x, stage="finished")
        elif not self.world.fine:
            self.update(state, x)

    def update(self, state: State, x: int) -> None:
        """Drop the log, apply the update and end the block."""
        worker = state.worker(x)
        if len(worker.log) < len(self.world.segment) or len(worker.updates) == self.world.steps:
            state.bad = f"w{x} applies gradients that it does not hold"
        updates = (*worker.updates, self.update_of(worker))
        state.change(
            x, updates=updates, log=(), stored="", signal=0, stage="held", stale=False, launched=None
        )
        self.dispatch(state, x, BlockEnded())
