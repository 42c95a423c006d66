"""The invariants of transparent mode."""

from __future__ import annotations

from itertools import combinations

from keepstep.core.types import RecoveryPlan, Vote
from keepstep.core.worker.phase import WorkerPhase as P
from keepstep.core.worker.recovery_plan import compute_plan
from tests.model.transparent.collectives import Collectives, is_donor, number_of, rank_of
from tests.model.transparent.world import Rules, State, Worker, World


class Invariants(Collectives):
    """Checks states and moves. It modifies a state only to record a violation."""

    def __init__(self, world: World, rules: Rules | None = None) -> None:
        super().__init__(world, rules)
        self._plans: dict[frozenset[Vote], RecoveryPlan] = {}

    def decide(self, votes: frozenset[Vote] | tuple[Vote, ...]) -> RecoveryPlan:
        key = frozenset(votes)
        if key not in self._plans:
            self._plans[key] = compute_plan(sorted(key, key=lambda vote: vote.worker))
        return self._plans[key]

    def target_step(self, state: State, number: int) -> int:
        return (self.decide(state.exchanges[number].votes).target or 0) if number else 0

    def violation(self, state: State) -> str:
        """Return the first invariant that this state violates, or ""."""
        if state.bad:
            return state.bad
        training = [w for _, w in state.live() if w.machine.phase in (P.RUN, P.IN_BARRIER)]
        for one, other in combinations(training, 2):
            if number_of(one) == number_of(other) and (difference := self._difference(one, other)):
                return f"w{one.machine.worker} and w{other.machine.worker} {difference}"
        return ""

    def _difference(self, one: Worker, other: Worker) -> str:
        replicas = one.machine.shard == other.machine.shard
        if replicas and any(a != b for a, b in zip(one.updates, other.updates, strict=False)):
            return f"applied different updates: {one.updates} and {other.updates}"
        if len(one.updates) == len(other.updates):
            for collective, a, b in zip(self.script(len(one.updates)), one.log, other.log, strict=False):
                channels = {self.channel[collective.group, rank_of(w) or 0] for w in (one, other)}
                if collective.equal and len(channels) == 1 and a != b:
                    return f"saw different results of one collective: {a} and {b}"
        return ""

    def check_move(self, before: State, after: State) -> None:
        """Check that no result has changed under a script that has already seen it."""
        for old, new in zip(before.workers, after.workers, strict=False):
            if old and new and old.updates == new.updates and new.log[: len(old.log)] != old.log:
                after.bad = f"a result that w{old.machine.worker} had seen changed"

    def check_target(self, state: State, number: int, target: int | None) -> None:
        """Check that a recovery plan loses no step that a live member has committed and every shard can reach."""
        members = [w for x in state.ledger[number].members if (w := state.workers[x]) and w.stage != "warm"]
        for step in {len(w.updates) for w in members}:
            shards = {
                w.machine.shard
                for w in members
                if len(w.updates) == step or (len(w.updates) == step - 1 and w.machine.attempt)
            }
            if shards == set(self.world.shards) and (target is None or target < step):
                state.bad = f"step {step} is lost although every shard has a live copy"

    def check_restart(self, state: State, worker: Worker) -> None:
        """Check that one failure takes one spare: only the shard group of a replaced rank restarts with it."""
        if worker.stage == "warm":
            state.bad = f"the replacement w{worker.machine.worker} is restarted before it has any state"
        peers = self.members[self.channel["shard", rank_of(worker) or 0]]
        ranks = state.ledger[number_of(worker)].ranks
        was_donor = any(worker.machine.worker in generation.donors for generation in state.ledger)
        if was_donor and (worker.machine.phase is P.RECEIVE or self.faults_spent(state) > 1):
            return  # otherwise a source that gets its rank back must resume
        if all(ranks[peer] == peer for peer in peers):
            state.bad = f"w{worker.machine.worker} is restarted although its shard group lost no worker"

    def check_agreement(self, state: State, number: int) -> None:
        """Check that only replacements get state, since a script that has trained cannot restore a snapshot."""
        for x, worker in state.live():
            action = self.agreed_action(state, worker) if number_of(worker) == number else None
            if isinstance(action, self.takeover.Replay) and action.get_state and worker.stage != "warm":
                state.bad = f"w{x} gets state although it has trained"

    def faults_spent(self, state: State) -> int:
        return sum(getattr(self.world, kind) - state.budget[kind] for kind in ("crash", "flaky", "timeout"))

    def check_segment_start(self, state: State, worker: Worker) -> None:
        if is_donor(worker):
            state.bad = f"the source w{worker.machine.worker} starts a segment that its target also runs"

    def check_release(self, state: State) -> None:
        for x, worker in state.live():
            unfinished = len(worker.updates) < self.world.steps or len(worker.log) < len(self.world.epilogue)
            if worker.machine.phase is P.RUN and unfinished:
                state.bad = f"the job ends while w{x} is still running the script"

    def is_goal(self, state: State) -> bool:
        return bool(state.outcome)
