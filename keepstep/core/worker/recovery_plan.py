"""Compute the recovery plan from a generation's votes.

This is a pure function of the votes, so every member arrives at the same plan.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from keepstep.core.replicas.formatting import numbers
from keepstep.core.types import Checkpoint, Course, Lineage, RecoveryPlan, Vote


def compute_plan(votes: Sequence[Vote]) -> RecoveryPlan:
    """Return the newest step that every shard can reach, and how each member gets there.

    `votes` has exactly one vote per member, in any order. Raises ValueError if it is empty or a worker voted
    twice.
    """
    if not votes:
        raise ValueError("a recovery plan needs at least one vote")
    if len({vote.worker for vote in votes}) != len(votes):
        raise ValueError(f"a worker voted twice: {sorted(vote.worker for vote in votes)}")
    for step in sorted(
        {vote.step for vote in votes if _has_valid_state(vote) and vote.step is not None}, reverse=True
    ):
        reference = newest_lineage(votes, step)
        courses = {vote.worker: course_towards(vote, step, reference) for vote in votes}
        if _every_shard_is_held(votes, courses):
            return RecoveryPlan(
                target=step,
                lineage=reference,
                courses=courses,
                checkpoint=None,
                reason=_explain_target(votes, step, courses),
            )
    checkpoint = _newest_checkpoint(votes)
    return RecoveryPlan(
        target=None,
        lineage=None,
        courses={vote.worker: Course.ROLLBACK for vote in votes},
        checkpoint=checkpoint,
        reason=_explain_rollback(votes, checkpoint),
    )


def newest_lineage(votes: Sequence[Vote], step: int) -> Lineage:
    """Return the lineage at `step` whose newest attempt is from the latest generation."""
    candidates = [
        vote.lineage for vote in votes if _has_valid_state(vote) and vote.step == step and vote.lineage
    ]
    # The digest only breaks ties, so that every member chooses the same one.
    return max(candidates, key=lambda lineage: (lineage.newness(), lineage.digest))


def course_towards(vote: Vote, step: int, reference: Lineage) -> Course:
    """Return how one member reaches `reference` at `step`."""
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


def sources_for(votes: Sequence[Vote], courses: Mapping[int, Course], worker: int) -> tuple[int, ...]:
    """Return, sorted, the members that will hold the shard of `worker` at the target step."""
    shard = next(vote.shard for vote in votes if vote.worker == worker)
    return tuple(sorted(v.worker for v in votes if v.shard == shard and courses[v.worker] in _HOLDING))


def targets_for(votes: Sequence[Vote], courses: Mapping[int, Course], worker: int) -> tuple[int, ...]:
    """Return, sorted, the members that need the shard of `worker`. The caller excludes donors."""
    shard = next(vote.shard for vote in votes if vote.worker == worker)
    return tuple(sorted(v.worker for v in votes if v.shard == shard and courses[v.worker] is Course.RECEIVE))


_HOLDING = (Course.KEEP, Course.ROLL)


def _has_valid_state(vote: Vote) -> bool:
    """Return whether the voter holds state of the shard that its rank needs."""
    return vote.step is not None and vote.lineage is not None and vote.held_shard == vote.shard


def _every_shard_is_held(votes: Sequence[Vote], courses: Mapping[int, Course]) -> bool:
    held = {vote.shard for vote in votes if courses[vote.worker] in _HOLDING}
    return held == {vote.shard for vote in votes}


def _newest_checkpoint(votes: Sequence[Vote]) -> Checkpoint | None:
    seen = [vote.checkpoint for vote in votes if vote.checkpoint is not None]
    return max(seen, key=lambda checkpoint: (checkpoint.step, checkpoint.lineage), default=None)


def _explain_target(votes: Sequence[Vote], step: int, courses: Mapping[int, Course]) -> str:
    words = {
        Course.KEEP: (f"retries step {step}", f"retry step {step}"),
        Course.ROLL: (
            f"applies its gradients of step {step - 1}",
            f"apply their gradients of step {step - 1}",
        ),
        Course.RECEIVE: ("receives state", "receive state"),
    }
    parts = []
    for course, (one, several) in words.items():
        ranks = sorted(vote.rank for vote in votes if courses[vote.worker] is course)
        if ranks:
            parts.append(f"{_ranks(ranks)} {one if len(ranks) == 1 else several}")
    newest = max(vote.step for vote in votes if _has_valid_state(vote) and vote.step is not None)
    below = "" if newest == step else f" (step {newest} was voted for, but not every shard can reach it)"
    return f"all shards reach {step} committed steps{below}: {'; '.join(parts)}"


def _explain_rollback(votes: Sequence[Vote], checkpoint: Checkpoint | None) -> str:
    held = {vote.shard for vote in votes if _has_valid_state(vote)}
    lost = [vote for vote in votes if vote.shard not in held]
    if lost:
        ranks = _ranks(sorted({vote.rank for vote in lost}))
        why = f"no live copy of the state of {ranks} (shard {lost[0].shard or 'unnamed'})"
    else:
        why = "there is no step at which all shards have a live copy with the same lineage"
    where = "the start of the script" if checkpoint is None else f"the checkpoint of step {checkpoint.step}"
    return f"{why}: roll back to {where}"


MAX_LISTED_RANKS = 16  # every member sends this text, so longer lists are shortened to ranges


def _ranks(ranks: Sequence[int]) -> str:
    """Format ranks, which must be in ascending order."""
    if len(ranks) <= MAX_LISTED_RANKS:
        return ("rank " if len(ranks) == 1 else "ranks ") + ", ".join(map(str, ranks))
    return f"ranks {numbers(ranks, MAX_LISTED_RANKS, 'others')}"
