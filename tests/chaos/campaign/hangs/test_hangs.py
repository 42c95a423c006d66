"""Short jobs of the campaign's profile of hangs. `make soak` runs a random one."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.chaos.campaign.hangs.plan import (
    IN_REPLACEMENT,
    IN_SURVIVOR,
    KINDS,
    ONCE,
    PLACES,
    RECURS,
    Hang,
    HangPlan,
    draw,
)
from tests.chaos.campaign.hangs.run import HangCampaign

JOBS = (
    HangPlan(
        "ddp",
        (
            Hang(ONCE, "GIL", "update", 1),
            Hang(IN_SURVIVOR, "spin", "forward", 0),
            Hang(RECURS, "spin", "loader", 1),
        ),
    ),
    HangPlan(
        "fsdp",
        (
            Hang(ONCE, "spin", "loader", 0),
            Hang(IN_REPLACEMENT, "spin", "validation", 1),
            Hang(RECURS, "sleep", "update", 0),
        ),
    ),
)


@pytest.mark.chaos
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("plan", JOBS, ids=str)
def test_hung_rank_is_replaced_once(plan, tmp_path):
    totals = Counter()
    HangCampaign(plan, tmp_path / "job", totals, print).run()
    assert totals["identical"] == 1 and totals["faults"] == len(plan.hangs), totals


def test_plans_depend_on_the_seed_and_cover_every_hang():
    assert draw(5, 3, 10) == draw(5, 3, 10) != draw(6, 3, 10)
    hangs = [hang for number in range(60) for hang in draw(1, number, 10).hangs]
    recurring = {(hang.kind, hang.place) for hang in hangs if hang.pattern == RECURS}
    assert len(recurring) == len(KINDS) * len(PLACES)
    assert {hang.pattern for hang in hangs[:4]} == {ONCE, RECURS, IN_REPLACEMENT, IN_SURVIVOR}
