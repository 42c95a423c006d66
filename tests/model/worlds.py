"""The worlds to check (quick and full), and mutants, which show that each protocol rule is necessary."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from keepstep.core.types import Course, RecoveryPlan, Vote
from keepstep.core.worker.events import BlockEnded, CollectiveFailed, CopyCompleted, CopyStarted, Publish
from keepstep.core.worker.machine import WorkerMachine
from keepstep.core.worker.phase import WorkerPhase
from keepstep.core.worker.recovery_plan import compute_plan, course_towards, newest_lineage
from tests.model.model import Model
from tests.model.suite import Mutant, Suite
from tests.model.world import Rules, World

QUICK = {
    "two replicas, two crashes, every phase": World(shards="aa", spares=3, steps=2, crash=2, fine=True),
    "two replicas, a crash and a spurious failure": World(
        shards="aa", spares=2, steps=1, crash=1, flaky=1, fine=True
    ),
    "a zombie": World(shards="aa", spares=2, steps=1, zombie=1, fine=True),
    "three replicas, two crashes": World(shards="aaa", spares=2, steps=1, crash=2),
    "two shards without replicas": World(shards="ab", spares=2, steps=1, crash=1, flaky=1, fine=True),
    "two by two, two steps": World(shards="abab", spares=1, steps=2, crash=1),
    "controller crash": World(shards="aa", spares=2, steps=1, crash=1, controller=1),
    "migration, a crash": World(shards="aa", spares=3, steps=1, crash=1, plan=1),
    "migration of a shard": World(shards="ab", spares=1, steps=2, plan=1),
    "migration, a spurious failure": World(shards="aa", spares=2, steps=1, flaky=1, plan=1),
}
FULL = {
    "two shards, a checkpoint": World(shards="ab", spares=3, steps=2, crash=2, checkpoint=1),
    "checkpoints, a crash, a spurious failure, controller crash, every phase": World(
        shards="ab", spares=3, steps=2, crash=1, flaky=1, controller=1, checkpoint=1, fine=True
    ),
    "checkpoints, two crashes, a zombie": World(
        shards="ab", spares=4, steps=2, crash=2, zombie=1, checkpoint=1
    ),
    "checkpoints, migration, a crash": World(shards="ab", spares=3, steps=2, crash=1, plan=1, checkpoint=1),
    "a zombie and a spurious failure": World(shards="aa", spares=2, steps=1, zombie=1, flaky=1, fine=True),
    "controller crash, a zombie": World(shards="aa", spares=3, steps=2, crash=1, zombie=1, controller=1),
    "uneven shards, two crashes": World(shards="aba", spares=2, steps=2, crash=2),
    "two by two, two crashes": World(shards="abab", spares=2, steps=1, crash=2),
    "migration, a crash, every phase": World(shards="aa", spares=3, steps=2, crash=1, plan=1, fine=True),
    "migration, a crash and a spurious failure": World(
        shards="aa", spares=3, steps=1, crash=1, flaky=1, plan=1
    ),
    "migration of an uneven shard": World(shards="abb", spares=2, steps=2, crash=1, plan=1),
    "migration, controller crash": World(shards="aa", spares=3, steps=2, crash=1, controller=1, plan=1),
}


# ---- workers and recovery planners with one rule disabled ----


class WithoutMask(WorkerMachine):
    """Can be interrupted in the middle of its update."""

    unmasked = frozenset({"passed", "applied"})
    loud = False

    def abort_update(self, begun: bool) -> None:
        self.phase = WorkerPhase.WAIT
        if begun:
            self.has_state, self.attempt = False, None


class WithoutQuiet(WorkerMachine):
    """Votes as soon as it is interrupted, while the update that the commit barrier released continues."""

    unmasked = frozenset({"passed"})
    loud = True

    def abort_update(self, begun: bool) -> None:
        self.phase = WorkerPhase.WAIT


class WithoutKeep(WorkerMachine):
    """Cleaning up after a failure drops the complete gradients."""

    def step(self, event: Any) -> Any:
        actions = super().step(event)
        if isinstance(event, CollectiveFailed):
            self.attempt = None
        return actions


class WithoutByWorker(WorkerMachine):
    """Does not count a completed transfer as state until its own first commit."""

    extra = False

    def step(self, event: Any) -> Any:
        if isinstance(event, CopyCompleted):
            self.extra = True
        elif isinstance(event, BlockEnded):
            self.extra = False
        return super().step(event)

    def _vote(self, generation: Any) -> Vote:
        vote = super()._vote(generation)
        if not self.extra:
            return vote
        return Vote(
            worker=vote.worker, rank=vote.rank, shard=vote.shard, held_shard=None, step=None, lineage=None
        )


class WithoutStable(WorkerMachine):
    """Publishes a step as soon as it has committed it locally."""

    def step(self, event: Any) -> Any:
        return [Publish(step=a.step + 1) if isinstance(a, Publish) else a for a in super().step(event)]


class WithoutLastByte(WorkerMachine):
    """Counts a transfer as state from its first byte."""

    def step(self, event: Any) -> Any:
        actions = super().step(event)
        if (
            isinstance(event, CopyStarted)
            and self.recovery_plan is not None
            and self.recovery_plan.lineage is not None
        ):
            self.has_state, self.held_shard = True, self.shard
            self.step_count, self.lineage = self.recovery_plan.lineage.step, self.recovery_plan.lineage
        return actions


def without_fallback(votes: Sequence[Vote]) -> RecoveryPlan:
    """Always target the newest step, and roll back if a shard cannot reach it."""
    steps = [vote.step for vote in votes if vote.step is not None and vote.held_shard == vote.shard]
    decided = compute_plan(votes)
    if steps and decided.target is not None and decided.target < max(steps):
        back = {vote.worker: Course.ROLLBACK for vote in votes}
        return RecoveryPlan(target=None, lineage=None, courses=back, reason="not the maximum")
    return decided


def without_tag(votes: Sequence[Vote]) -> RecoveryPlan:
    """Accept any state of the target step, regardless of its lineage."""
    decided = compute_plan(votes)
    if decided.target is None:
        return decided
    step = decided.target
    courses = {}
    for vote in votes:
        course = course_towards(vote, step, newest_lineage(votes, step))
        if vote.step == step:
            course = Course.KEEP
        elif vote.step == step - 1 and vote.attempt is not None:
            course = Course.ROLL
        courses[vote.worker] = course
    return RecoveryPlan(target=step, lineage=decided.lineage, courses=courses, reason="lineage ignored")


MUTANTS = {
    "mask": Mutant(
        world=World(shards="aa", spares=2, steps=1, crash=1, fine=True),
        expected="the protocol itself destroyed a live copy",
        options={"machine": WithoutMask},
    ),
    "quiet": Mutant(
        world=World(shards="aa", spares=1, steps=1, flaky=1, fine=True),
        expected="but holds (0,)",
        options={"machine": WithoutQuiet},
    ),
    "keep": Mutant(
        world=World(shards="ab", spares=1, steps=1, flaky=1, fine=True),
        expected="a rollback although every shard had a live copy",
        options={"machine": WithoutKeep},
    ),
    "byworker": Mutant(
        world=World(shards="aa", spares=3, steps=1, crash=2),
        expected="a rollback although every shard had a live copy",
        options={"machine": WithoutByWorker},
    ),
    "last byte": Mutant(
        world=World(shards="aa", spares=2, steps=1, crash=1),
        expected="claims a state that it holds only in part",
        options={"machine": WithoutLastByte},
    ),
    "failure-report": Mutant(
        world=World(shards="aa", spares=1, steps=1, flaky=1),
        expected="training does not resume",
        options={"rules": Rules(failure_report=False)},
    ),
    "resend": Mutant(
        world=World(shards="aa", spares=1, steps=1, crash=1, controller=1),
        expected="training does not resume",
        options={"rules": Rules(resend=False)},
    ),
    "durable": Mutant(
        world=World(shards="aa", spares=3, steps=1, crash=2, controller=1),
        expected="two rank maps with one generation number",
        options={"rules": Rules(durable=False)},
    ),
    "stable and announce": Mutant(
        world=World(shards="aa", spares=2, steps=1, crash=1),
        expected="went back from step 1 to 0, silently",
        options={"machine": WithoutStable, "rules": Rules(announce=False)},
    ),
    "fence and tag": Mutant(
        world=World(shards="aa", spares=3, steps=1, crash=1, zombie=1, controller=1),
        expected="replicas diverged",
        options={"rules": Rules(fence=False), "decide": without_tag},
        slow=True,
    ),
    "cktag": Mutant(
        world=World(shards="ab", spares=3, steps=2, crash=2, checkpoint=1),
        expected="but holds",
        options={"rules": Rules(cktag=False)},
    ),
    "cknamed": Mutant(
        world=World(shards="ab", spares=3, steps=2, crash=1, zombie=1, checkpoint=1),
        expected="replicas diverged",
        options={"rules": Rules(cknamed=False)},
        slow=True,
    ),
    "donor": Mutant(
        world=World(shards="ab", spares=1, steps=2, plan=1),
        expected="the protocol itself destroyed a live copy",
        options={"rules": Rules(donor=False)},
    ),
    "pending": Mutant(
        world=World(shards="aa", spares=2, steps=1, flaky=1, plan=1),
        expected="training does not resume",
        options={"rules": Rules(pending=False)},
    ),
    "announce": Mutant(
        world=World(shards="aa", spares=3, steps=2, crash=2, plan=1),
        expected="silently",
        options={"rules": Rules(announce=False)},
        slow=True,
    ),
    "fallback": Mutant(
        world=World(shards="abb", spares=2, steps=2, crash=1, plan=1),
        expected="a rollback although every shard had a live copy",
        options={"decide": without_fallback},
        slow=True,
    ),
}
SUITE = Suite(Model, QUICK, FULL, MUTANTS)
