"""Safety invariants, checked after every event against the state that the workers actually hold.

A `Content` is the tuple of generations whose gradients were applied, one per step. Equal contents stand for
bit-identical model state.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Protocol

from keepstep.core.types import Attempt, Course, Generation, Lineage, RecoveryPlan
from keepstep.core.worker.machine import WorkerMachine
from keepstep.core.worker.phase import WorkerPhase

Content = tuple[int, ...]

_UPDATING = (WorkerPhase.UPDATE, WorkerPhase.ROLLING_FORWARD)


class WorkerState(Protocol):
    """The attributes of a simulated worker that the invariants check."""

    machine: WorkerMachine
    number: int
    alive: bool
    finished: bool
    shard: str
    content: Content | None
    gradients: tuple[int, Content] | None
    torn: bool
    mirrored: set[Content]  # what its lookup found


class Violation(Exception):  # noqa: N818  # a simulation result, not a programming error
    """A protocol invariant was violated."""


class Invariants:
    """Records observations, and raises Violation if a new one contradicts them."""

    def __init__(self, shards: tuple[str, ...]) -> None:
        self.shards = shards
        self.maps: dict[int, Generation] = {}
        self.durable: set[int] = set()
        self.ever: set[int] = set()
        self.retired: set[int] = set()  # migration sources whose rank has been handed over
        self.published: dict[int, int] = {}  # world (number of its fresh generation) -> steps
        self.truth: dict[tuple[int, int], Content] = {}  # (generation, step) -> content
        self._digests: dict[Content, str] = {(): Lineage().digest}
        self._lineages: dict[Content, Lineage] = {(): Lineage()}

    # ---- generations ----------------------------------------------------------------------------

    def generation_persisted(self, generation: Generation) -> None:
        number = generation.number
        if number in self.durable:
            raise Violation(f"two different generations have the number {number}")
        older = self.maps.get(number - 1)
        if older is not None:
            back = (set(generation.members) - set(older.members)) & self.ever
            if back:
                raise Violation(f"fenced workers {sorted(back)} rejoined in generation {number}")
        if len(set(generation.members)) != len(generation.members):
            raise Violation(f"one worker runs two ranks in generation {number}")
        if back := self.retired & set(generation.ranks):
            raise Violation(
                f"workers {sorted(back)}, whose ranks were migrated, run ranks again in generation {number}"
            )
        self.durable.add(number)
        self.maps[number] = generation
        self.ever.update(generation.members)

    def generation_announced(self, generation: Generation) -> None:
        if generation.number not in self.durable:
            raise Violation(f"generation {generation.number} was announced before it was durable")
        if self.maps[generation.number] != generation:
            raise Violation(f"two different generations have the number {generation.number}")

    def world_of(self, number: int) -> int:
        """Return the fresh generation from which the given one descends."""
        while number > 0 and not self.maps[number].fresh:
            number -= 1
        return number

    # ---- state ----------------------------------------------------------------------------------

    def lineage_of(self, content: Content) -> Lineage:
        known = self._lineages.get(content)
        if known is None:
            before = self.lineage_of(content[:-1])
            known = self._lineages[content] = before.extend(Attempt(content[-1], len(content) - 1))
        return known

    def check(self, worker: WorkerState) -> None:
        """Check that the worker's state machine matches its actual state, and that it trains only on intact,
        correct state.
        """
        machine, content = worker.machine, worker.content
        phase = machine.phase
        if machine.has_state and phase not in _UPDATING:
            if content is None or worker.torn:
                raise Violation(f"worker {worker.number} claims to have state, but it is missing or torn")
            if machine.step_count != len(content) or (
                machine.lineage.digest != self.lineage_of(content).digest
            ):
                raise Violation(
                    f"worker {worker.number} claims step {machine.step_count}, but holds {content}"
                )
        if phase is WorkerPhase.RUN or phase is WorkerPhase.IN_BARRIER:
            generation = machine.generation
            assert generation is not None
            if content is None or not machine.has_state:
                raise Violation(f"worker {worker.number} trains without state")
            if worker.shard != self.shards[generation.ranks.index(worker.number)]:
                raise Violation(f"worker {worker.number} trains with the state of another shard")
            same = self.truth.setdefault((generation.number, len(content)), content)
            if same != content:
                raise Violation(
                    f"ranks of generation {generation.number} diverged: {same} and {content} "
                    f"(worker {worker.number})"
                )

    def update_applied(self, worker: WorkerState, content: Content, base: Content) -> None:
        if content != base:
            raise Violation(f"worker {worker.number} applies gradients of {base} to a state of {content}")

    def step_published(self, number: int, step: int) -> None:
        world = self.world_of(number)
        if step > self.published.get(world, 0):
            self.published[world] = step

    def plan_received(self, worker: WorkerState, number: int, plan: RecoveryPlan) -> None:
        published = self.published.get(self.world_of(number), 0)
        if plan.target is not None and plan.target < published:
            if all(course is Course.REBUILD for course in plan.courses.values()):
                # Outdated mirrors; the controller logs it.
                self.published[self.world_of(number)] = plan.target
                return
            raise Violation(
                f"generation {number} silently goes back from published step {published} to {plan.target}"
            )

    def rolled_back(self, number: int, voters: Iterable[WorkerState]) -> None:
        """Check that a rollback was necessary: no lineage was live in every shard, or in all of its mirrors."""
        voters = list(voters)
        held: dict[Content, set[str]] = {}
        for worker in voters:
            if worker.alive and worker.content is not None and not worker.torn and worker.shard:
                held.setdefault(worker.content, set()).add(worker.shard)
                if worker.gradients is not None and worker.gradients[1] == worker.content:
                    rolled = (*worker.content, worker.gradients[0])
                    held.setdefault(rolled, set()).add(worker.shard)
        for shard in set(self.shards):
            found = [worker.mirrored for worker in voters if worker.alive and worker.machine.shard == shard]
            for content in set.intersection(*found) if len(found) >= self.shards.count(shard) else ():
                held.setdefault(content, set()).add(shard)
        for content, shards in held.items():
            if shards == set(self.shards):
                raise Violation(f"generation {number} rolls back though {content} was live in every shard")
