"""An incident blames the rank that failed, wherever the healthy ranks were at that instant."""

from __future__ import annotations

from typing import Any

import pytest

from keepstep.core.detection.blame import assign_blame
from keepstep.core.detection.desync import RankView
from tests.unit.core.detection.test_desync import group, rank


def rank_one_ahead(**facts: Any) -> list[RankView]:
    return [rank(0, group("g", 0)), rank(1, group("g", 1, "allreduce"), **facts)]


@pytest.mark.parametrize(
    ("cause", "facts", "text"),
    [
        ("death", {"died": True}, "rank 1 died"),
        ("hardware", {}, "rank 1 failed with a hardware error"),
        ("suspicion", {"state": "T"}, "rank 1 stopped running"),
    ],
)
def test_failed_rank_is_blamed_instead_of_a_slower_one(cause: str, facts: dict[str, Any], text: str) -> None:
    blame = assign_blame(rank_one_ahead(**facts), {1: cause})
    assert (blame.ranks, blame.text) == ((1,), text)


def test_ranks_of_a_lost_node_are_blamed_without_its_answer() -> None:
    assert assign_blame(rank_one_ahead(), {2: "node", 3: "node"}).ranks == (2, 3)


def test_death_after_a_long_wait_also_names_the_missing_rank() -> None:
    blame = assign_blame(rank_one_ahead(died=True, waited_s=600), {1: "death"})
    assert blame.ranks == (1,)
    assert blame.text.startswith("rank 1 died; before that, rank 0 had not entered all_reduce #1")


def test_mismatched_collectives_remain_a_script_error() -> None:
    views = [rank(0, group("g", 0, "broadcast")), rank(1, group("g", 1, "allreduce"), died=True)]
    blame = assign_blame(views, {1: "death"})
    assert (blame.kind, blame.ranks) == ("mismatch", (1,))
