"""Recovery plans computed from small sets of votes."""

from __future__ import annotations

import itertools

import pytest

from keepstep.core.types import Attempt, Course, Lineage, Vote
from keepstep.core.worker.recovery_plan import compute_plan, count_votes


def lineage(*generations: int) -> Lineage:
    result = Lineage()
    for step, generation in enumerate(generations):
        result = result.extend(Attempt(generation, step))
    return result


def vote(
    worker: int, applied: tuple[int, ...] | None, *, shard: str = "a", held: str | None = None, **more
) -> Vote:
    state = None if applied is None else lineage(*applied)
    return Vote(
        worker=worker,
        rank=more.pop("rank", worker),
        shard=shard,
        held_shard=(held or shard) if state else None,
        step=state.step if state else None,
        lineage=state,
        **more,
    )


def test_step_is_retried_if_no_rank_passed_the_barrier() -> None:
    result = compute_plan([vote(0, (0, 0), attempt=Attempt(0, 2)), vote(1, (0, 0)), vote(9, None, rank=2)])
    assert result.target == 2
    assert result.courses == {0: Course.KEEP, 1: Course.KEEP, 9: Course.RECEIVE}
    assert "rank 2 receives state" in result.reason


def test_ranks_roll_forward_if_one_passed_the_barrier() -> None:
    result = compute_plan([vote(0, (0, 0, 0)), vote(1, (0, 0), attempt=Attempt(0, 2)), vote(9, None, rank=2)])
    assert result.target == 3
    assert result.courses == {0: Course.KEEP, 1: Course.ROLL, 9: Course.RECEIVE}
    assert result.lineage == lineage(0, 0, 0)


def test_the_target_is_the_newest_step_that_every_shard_reaches_not_the_maximum() -> None:
    votes = [
        vote(0, (0, 0), shard="a"),
        vote(1, (0,), shard="b"),  # its gradients of step 1 are not complete
        vote(2, (0,), shard="a", attempt=Attempt(0, 1)),
    ]
    result = compute_plan(votes)
    assert result.target == 1
    assert result.courses == {0: Course.RECEIVE, 1: Course.KEEP, 2: Course.KEEP}
    assert "step 2 was voted for" in result.reason


def test_gradients_of_another_attempt_do_not_roll() -> None:
    result = compute_plan([vote(0, (0, 1)), vote(1, (0,), attempt=Attempt(0, 1))])
    assert result.courses[1] is Course.RECEIVE


def test_state_of_another_lineage_does_not_count() -> None:
    result = compute_plan([vote(0, (0, 2)), vote(1, (0, 1))])
    assert result.lineage == lineage(0, 2)
    assert result.courses == {0: Course.KEEP, 1: Course.RECEIVE}


def test_state_of_another_shard_does_not_count() -> None:
    result = compute_plan([vote(0, (0,), shard="a"), vote(1, (0,), shard="b", held="a")])
    assert result.target is None
    assert set(result.courses.values()) == {Course.ROLLBACK}


def test_rollback_names_the_rank_and_shard_without_a_live_copy() -> None:
    result = compute_plan([vote(0, (0,), shard="a"), vote(9, None, rank=1, shard="b")])
    assert result.target is None
    assert result.reason == "no live copy of the state of rank 1 (shard b)"


def test_the_order_of_the_votes_does_not_matter() -> None:
    votes = [vote(0, (0, 0)), vote(1, (0,), attempt=Attempt(0, 1)), vote(2, (0, 0)), vote(3, None)]
    results = [compute_plan(order) for order in itertools.permutations(votes)]
    assert all(result == results[0] for result in results)


def test_only_same_shard_members_at_the_target_serve() -> None:
    votes = [
        vote(0, (0, 0)),
        vote(1, (0, 0), shard="b"),
        vote(2, (0,), attempt=Attempt(0, 1)),
        vote(9, None, rank=3),
    ]
    tally = count_votes(votes)
    assert tally.sources_for(9) == (0, 2)
    assert tally.targets_for(0) == (9,)
    assert tally.targets_for(1) == ()


def test_empty_or_duplicate_votes_are_rejected() -> None:
    with pytest.raises(ValueError, match="at least one"):
        compute_plan([])
    with pytest.raises(ValueError, match="voted twice"):
        compute_plan([vote(1, (0,)), vote(1, (0,))])


# ---- mirrors -------------------------------------------------------------------------------------

FOUR = Lineage("4", 4, (0,))
FIVE, FIVE_AGAIN = FOUR.extend(Attempt(0, 4)), FOUR.extend(Attempt(1, 4))


def voter(rank: int, shard: str, held: Lineage | None, *mirrored: Lineage, **more) -> Vote:
    step, held_shard = (held.step, shard) if held else (None, None)
    return Vote(
        worker=rank,
        rank=rank,
        shard=shard,
        held_shard=held_shard,
        step=step,
        lineage=held,
        mirrored=mirrored,
        **more,
    )


@pytest.mark.parametrize(
    ("votes", "lineage", "courses"),
    [
        # The step of a running rank is preferred to one that was only logged.
        ([voter(0, "a", FOUR, attempt=Attempt(0, 4)), voter(1, "b", None, FOUR, FIVE)], FOUR, "keep rebuild"),
        ([voter(0, "a", FOUR, attempt=Attempt(0, 4)), voter(1, "b", None, FIVE)], FIVE, "roll rebuild"),
        (
            [voter(0, "a", FOUR, FOUR, FIVE, stale=True), voter(1, "b", None, FOUR, FIVE)],
            FIVE,
            "rebuild rebuild",
        ),
        ([voter(0, "a", FIVE, FOUR, FIVE), voter(1, "b", None, FOUR)], FOUR, "rebuild rebuild"),
        (
            [voter(r, s, None, FOUR, FIVE, FIVE_AGAIN) for r, s in enumerate("ab")],
            FIVE_AGAIN,
            "rebuild rebuild",
        ),
        ([voter(0, "a", FOUR), voter(1, "a", None, FOUR)], FOUR, "keep receive"),
        ([voter(0, "a", FIVE_AGAIN), voter(1, "b", None, FIVE)], None, "rollback rollback"),
        ([voter(0, "a", None, FOUR), voter(1, "a", None)], None, "rollback rollback"),
    ],
)
def test_plan_with_mirrors(votes: list[Vote], lineage: Lineage | None, courses: str) -> None:
    plan = compute_plan(votes)
    assert plan == compute_plan(votes[::-1])
    assert (plan.lineage, [plan.courses[vote.worker] for vote in votes]) == (lineage, courses.split())
