"""The collective log: what each rank contributes in a generation, and when an entry completes.

Contributions are sent as early as possible. That hides no behaviour, because a peer may complete an entry at
any later time, or never if it is interrupted first.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from keepstep.core.worker.phase import WorkerPhase as P
from keepstep.core.worker.replay_plan import ChannelState, LogState, ReplayPlan, compute_replay_plan
from tests.model.transparent.world import Collective, Post, Result, Rules, State, Update, Worker, World

CONNECTED = (P.RUN, P.IN_BARRIER, P.UPDATE, P.ROLLING_FORWARD)
NOT_REPLAYABLE = -1  # in place of a log's length
UNUSABLE = -2  # likewise: a log with a problem, for which all ranks restart


def rank_of(worker: Worker) -> int | None:
    """Return the worker's rank in its generation, or None for a donor or a spare."""
    generation = worker.machine.generation
    return generation.ranks.index(worker.machine.worker) if generation and not is_donor(worker) else None


def is_donor(worker: Worker) -> bool:
    generation = worker.machine.generation
    return generation is not None and worker.machine.worker in generation.donors


def number_of(worker: Worker) -> int:
    """Return the number of the worker's generation, or -1."""
    return -1 if worker.machine.generation is None else worker.machine.generation.number


class Collectives:
    """Replays logs according to the production `compute_replay_plan`."""

    def __init__(self, world: World, rules: Rules | None = None) -> None:
        self.world = world
        self.rules = rules or Rules()
        self.takeover = self.rules.takeover
        self.ranks = range(len(world.shards))
        width = len(set(world.shards))
        self.members: dict[str, list[int]] = {}
        self.channel: dict[tuple[str, int], str] = {}
        for rank, shard in enumerate(world.shards):
            for group, name in (("replica", f"replica {shard}"), ("shard", f"shard {rank // width}")):
                self.channel[group, rank] = name
                self.members.setdefault(name, []).append(rank)
        self._replay_plans: dict[object, ReplayPlan] = {}

    def script(self, step: int) -> tuple[Collective, ...]:
        return self.world.segment if step < self.world.steps else self.world.epilogue

    def update_of(self, worker: Worker) -> Update:
        script = self.script(len(worker.updates))
        results = zip(worker.log, script, strict=False)
        return tuple(result for result, one in results if one.group == "replica" and one.equal)

    def is_published(self, state: State, number: int, name: str) -> bool:
        """Return whether the result of a complete exchange can be read. `tests/model/combiner.py` delays that."""
        return True

    def replay_plan(self, state: State, number: int, step: int) -> ReplayPlan | None:
        """Return the replay plan of a generation, or None until all ranks have sent their log states."""
        logs = state.exchanges[number].logs
        if len(logs) < len(self.ranks) or not self.is_published(state, number, "logs"):
            return None
        key = (logs, step)
        if key not in self._replay_plans:
            states = [self.log_state(rank, step, count) for rank, count in logs]
            plan = compute_replay_plan(states, self.members)
            if any(count == UNUSABLE for _, count in logs):
                plan = replace(plan, restart=frozenset(self.ranks))
            self._replay_plans[key] = plan
        return self._replay_plans[key]

    def log_state(self, rank: int, step: int, reported: int) -> LogState:
        if reported == UNUSABLE:
            return LogState(rank, rank, {})
        if reported == NOT_REPLAYABLE:
            return LogState(rank, rank, {}, is_replayable=False)
        completed, channels = self.script(step)[:reported], {}
        for group in {one.group for one in completed}:  # like a real rank, it omits unused channels
            count = sum(one.group == group for one in completed)
            trimmed = count - self.rules.trim_late if group == "shard" else 0
            channels[self.channel[group, rank]] = ChannelState(count, trimmed)
        return LogState(rank, rank, channels)

    def active_plan(self, state: State, worker: Worker) -> ReplayPlan | None:
        """Return the plan for the worker's segment, or None while its collectives cannot complete."""
        machine = worker.machine
        if machine.phase not in CONNECTED or machine.next_generation is not None or is_donor(worker):
            return None
        number, step = number_of(worker), len(worker.updates)
        target = self.target_step(state, number)
        plan = self.replay_plan(state, number, target)
        if plan is None or (
            number and not isinstance(self.agreed_action(state, worker), self.takeover.Replay)
        ):
            return None
        return plan if step == target else ReplayPlan({})

    def target_step(self, state: State, number: int) -> int:
        raise NotImplementedError

    def agreed_action(self, state: State, worker: Worker) -> object:
        raise NotImplementedError

    def post(self, state: State, worker: Worker) -> None:
        """Send every contribution that the worker can make now."""
        if worker.stage in ("held", "finished") or (plan := self.active_plan(state, worker)) is None:
            return
        number, exchange = number_of(worker), state.exchanges[number_of(worker)]
        posts = exchange.posts.union(self._posts(worker, plan))
        if len(posts) > len(exchange.posts):
            state.exchanges[number] = exchange._replace(posts=posts)

    def _posts(self, worker: Worker, plan: ReplayPlan) -> Iterator[Post]:
        step, rank, done = len(worker.updates), rank_of(worker), len(worker.log)
        assert rank is not None
        script = self.script(step)
        if not self.rules.keep_log and worker.stored:
            first = len(script)
        else:
            first = 0 if self.rules.repeat else done
        for index, one in enumerate(script[first:], first):
            if index > done and (self.rules.in_order or not one.overlaps):
                break
            channel = plan.channel(self.channel[one.group, rank])
            entry = self._entry(script, index)
            trimmed = one.group == "shard" and entry < self._entry(script, index, done) - self.rules.trim_late
            serves = self._served(one, entry, channel.held) and channel.holder == rank
            if entry >= channel.start and not trimmed and (index < done or not serves):
                yield Post(step, index, rank, worker.log[index] if serves else (worker.machine.worker,))
        if worker.machine.phase is P.IN_BARRIER:
            yield Post(step, len(script), rank, (worker.signal,))

    def _entry(self, script: tuple[Collective, ...], index: int, before: int | None = None) -> int:
        """Count the entries of the channel of `script[index]` that precede it, or precede `before`."""
        return sum(one.group == script[index].group for one in script[: index if before is None else before])

    def _served(self, one: Collective, entry: int, held: int) -> bool:
        return self.rules.serve and one.equal and entry < held

    def result(self, state: State, worker: Worker, index: int) -> Result | None:
        """Return the result of a collective or the barrier, or None if it cannot complete on this worker."""
        if (plan := self.active_plan(state, worker)) is None:
            return None
        step, rank = len(worker.updates), rank_of(worker)
        assert rank is not None
        script = self.script(step)
        posts = state.exchanges[number_of(worker)].posts
        values = {post.rank: post.value for post in posts if post.step == step and post.index == index}
        if index == len(script):
            return max(values.values()) if len(values) == len(self.ranks) else None
        name = self.channel[script[index].group, rank]
        if not values.keys() >= set(self.members[name]):
            return None
        channel = plan.channel(name)
        if self._served(script[index], self._entry(script, index), channel.held):
            assert channel.holder is not None
            return values[channel.holder]
        return tuple(values[member][0] for member in self.members[name])
