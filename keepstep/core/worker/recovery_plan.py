"""Compute the recovery plan from a generation's votes.

This is a pure function of the votes, which one member evaluates for all.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from keepstep.core.text import numbers
from keepstep.core.types import Course, Lineage, RecoveryPlan, Vote


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class VoteTally:
    """The recovery plan, and what else the members need to know of the votes.

    Attributes:
        shards: By worker, a number that is equal for the members that need the same shard.
    """

    plan: RecoveryPlan
    shards: Mapping[int, int]

    def sources_for(self, worker: int) -> tuple[int, ...]:
        """Return, sorted, the members that will hold the shard of `worker` at the target step."""
        return self._replicas(worker, _HOLDING)

    def targets_for(self, worker: int) -> tuple[int, ...]:
        """Return, sorted, the members that need the shard of `worker`. The caller excludes donors."""
        return self._replicas(worker, (Course.RECEIVE,))

    def _replicas(self, worker: int, courses: Sequence[Course]) -> tuple[int, ...]:
        own = self.shards[worker]
        replicas = (member for member, shard in self.shards.items() if shard == own)
        return tuple(sorted(member for member in replicas if self.plan.courses[member] in courses))


def count_votes(votes: Sequence[Vote]) -> VoteTally:
    """Compute the plan, and number the shards in the order of the votes."""
    shard_numbers: dict[str, int] = {}
    shards = {vote.worker: shard_numbers.setdefault(vote.shard, len(shard_numbers)) for vote in votes}
    return VoteTally(plan=compute_plan(votes), shards=shards)


def compute_plan(votes: Sequence[Vote]) -> RecoveryPlan:
    """Return the newest step that every shard can reach, and how each member gets there.

    `votes` has exactly one vote per member, in any order. Raises ValueError if it is empty or a worker voted
    twice.
    """
    if not votes:
        raise ValueError("a recovery plan needs at least one vote")
    if len({vote.worker for vote in votes}) != len(votes):
        raise ValueError(f"a worker voted twice: {sorted(vote.worker for vote in votes)}")
    for reference in candidate_lineages(votes):
        if (courses := courses_towards(votes, reference)) is not None:
            return RecoveryPlan(
                target=reference.step,
                lineage=reference,
                courses=courses,
                reason=_explain_target(votes, reference.step, courses),
            )
    return RecoveryPlan(
        target=None,
        lineage=None,
        courses={vote.worker: Course.ROLLBACK for vote in votes},
        reason=_explain_rollback(votes),
    )


def candidate_lineages(votes: Sequence[Vote]) -> Iterator[Lineage]:
    """Yield the lineages that a plan may resume from, best first: by step, and then by generation.

    A mirror also holds the gradients of a step that has not committed, and whose state record may have no
    backup yet. So while a running rank is still at step t, that step is tried before a mirror's step t + 1.
    """
    live = {vote.step for vote in votes if _has_valid_state(vote) and vote.step is not None}
    mirrored = {lineage for vote in votes for lineage in vote.mirrored if lineage.step not in live}
    running = {vote.step for vote in votes if _has_valid_state(vote) and not vote.stale} if mirrored else ()
    steps = live | {lineage.step for lineage in mirrored}
    for step in sorted(
        steps, key=lambda t: t - 1.5 if t not in live and t - 1 in running else t, reverse=True
    ):
        if step in live:
            yield newest_lineage(votes, step)
        else:
            yield from sorted((one for one in mirrored if one.step == step), key=_newness, reverse=True)


def courses_towards(votes: Sequence[Vote], reference: Lineage) -> dict[int, Course] | None:
    """Return how each member reaches `reference`, or None if some rank cannot.

    Live replicas are preferred to mirrors. If a shard has none, each of its ranks needs its own mirror, even a
    live rank that is ahead of `reference`.
    """
    courses = {vote.worker: course_towards(vote, reference.step, reference) for vote in votes}
    held = {vote.shard for vote in votes if courses[vote.worker] in _HOLDING}
    lacking = [vote for vote in votes if vote.shard not in held]
    rebuilding = [v for v in lacking if any(one.digest == reference.digest for one in v.mirrored)]
    if {vote.rank for vote in rebuilding} != {vote.rank for vote in lacking}:
        return None
    return courses | {vote.worker: Course.REBUILD for vote in rebuilding}


def newest_lineage(votes: Sequence[Vote], step: int) -> Lineage:
    """Return the lineage at `step` whose newest attempt is from the latest generation."""
    candidates = [
        vote.lineage for vote in votes if _has_valid_state(vote) and vote.step == step and vote.lineage
    ]
    return max(candidates, key=_newness)


def _newness(lineage: Lineage) -> tuple[tuple[int, ...], str]:
    """Return a sort key. The digest only breaks ties, so that the order of the votes does not matter."""
    return lineage.newness(), lineage.digest


def course_towards(vote: Vote, step: int, reference: Lineage) -> Course:
    """Return how one member reaches `reference` at `step` without a mirror."""
    if not _has_valid_state(vote) or vote.lineage is None:
        return Course.RECEIVE
    if vote.step == step and vote.lineage.digest == reference.digest:
        return Course.KEEP
    reaches = (
        vote.step == step - 1
        and vote.attempt is not None
        and vote.attempt.step == vote.step
        and vote.lineage.extend(vote.attempt).digest == reference.digest
    )
    return Course.ROLL if reaches else Course.RECEIVE


_HOLDING = (Course.KEEP, Course.ROLL)


def _has_valid_state(vote: Vote) -> bool:
    """Return whether the voter holds state of the shard that its rank needs."""
    return vote.step is not None and vote.lineage is not None and vote.held_shard == vote.shard


def _explain_target(votes: Sequence[Vote], step: int, courses: Mapping[int, Course]) -> str:
    words = {
        Course.KEEP: (f"retries step {step}", f"retry step {step}"),
        Course.ROLL: (
            f"applies its gradients of step {step - 1}",
            f"apply their gradients of step {step - 1}",
        ),
        Course.RECEIVE: ("receives state", "receive state"),
        Course.REBUILD: ("rebuilds its state from its mirror", "rebuild their state from their mirrors"),
    }
    parts = []
    for course, (one, several) in words.items():
        ranks = sorted(vote.rank for vote in votes if courses[vote.worker] is course)
        if ranks:
            parts.append(f"{_ranks(ranks)} {one if len(ranks) == 1 else several}")
    newest = max((v.step for v in votes if _has_valid_state(v) and v.step is not None), default=step)
    below = "" if newest <= step else f" (step {newest} was voted for, but not every shard can reach it)"
    return f"all shards reach {step} committed steps{below}: {'; '.join(parts)}"


def _explain_rollback(votes: Sequence[Vote]) -> str:
    """Say why no step can be reached. The controller chooses and logs where the ranks restart."""
    held = {vote.shard for vote in votes if _has_valid_state(vote)}
    lost = [vote for vote in votes if vote.shard not in held and not vote.mirrored]
    if lost:
        ranks = _ranks(sorted({vote.rank for vote in lost}))
        return f"no live copy of the state of {ranks} (shard {lost[0].shard or 'unnamed'})"
    if mirrored := sorted({vote.rank for vote in votes if vote.mirrored}):
        return f"there is no step that all live copies and the mirrors of {_ranks(mirrored)} can reach"
    return "there is no step at which all shards have a live copy with the same lineage"


MAX_LISTED_RANKS = 16  # every member sends this text, so longer lists are shortened to ranges


def _ranks(ranks: Sequence[int]) -> str:
    """Format ranks, which must be in ascending order."""
    if len(ranks) <= MAX_LISTED_RANKS:
        return ("rank " if len(ranks) == 1 else "ranks ") + ", ".join(map(str, ranks))
    return f"ranks {numbers(ranks, MAX_LISTED_RANKS, 'others')}"
