"""Short jobs whose files and machines change between faults. `make soak-world` runs all changes and scripts."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.chaos.campaign.world.allocation import require_namespaces
from tests.chaos.campaign.world.plan import CHANGES, HARMLESS, JOBS, NAMED, draw
from tests.chaos.campaign.world.run import WorldCampaign


@pytest.mark.chaos
@pytest.mark.timeout(900)
@pytest.mark.root
def test_job_in_a_changing_world_equals_the_baseline(tmp_path):
    require_namespaces()
    plan = draw(
        1,
        0,
        len(HARMLESS),
        ("rotation", "module", "shm", "uptime", "preemption", "watchdog", "queue", "data"),
    )
    totals = Counter()
    WorldCampaign(plan, tmp_path / "job", totals, print).run()
    assert totals["identical"] == 1 and all(totals[f"after {change}"] for change in plan.changes), totals


def test_each_script_meets_every_change_with_the_named_ones_last():
    plans = [draw(1, number, len(HARMLESS)) for number in range(len(JOBS))]
    assert {(plan.script, plan.parallel) for plan in plans} == set(JOBS)
    for plan in plans:
        assert sorted(plan.changes) == sorted(CHANGES)
        assert set(plan.changes[len(HARMLESS) :]) == set(NAMED)


def test_selected_changes_keep_the_seeds_order_and_ranks():
    rounds = len(HARMLESS)
    selected = ("tmp", "script", "outage")
    expected = tuple(planned for planned in draw(5, 3, rounds).rounds if planned.change in selected)
    assert draw(5, 3, rounds, selected).rounds == expected != draw(6, 3, rounds, selected).rounds
