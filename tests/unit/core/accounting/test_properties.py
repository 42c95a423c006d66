"""The guarantee cannot be gamed: properties that hold for every generated set of ledgers."""

from __future__ import annotations

import math
import random
from collections import Counter
from datetime import UTC, datetime
from itertools import pairwise
from typing import Any

import pytest

from keepstep.core.accounting.classify import Cause, classify
from keepstep.core.accounting.guarantee import Terms, report
from keepstep.core.accounting.job_history import SILENT_S
from tests.unit.core.accounting.generated import (
    DAY_S,
    FAULTS,
    NOT_FAULTS,
    ROLLED_BACK,
    START_S,
    Generated,
    random_job,
)

SEEDS = range(40)
RATES = ("rate_of_all", "rate_of_supported", "rate_without_moved_ahead")
COUNTS = ("failures", "resolved", "supported_failures", "resolved_supported", "moved_ahead")


def fleet(seed: int) -> tuple[random.Random, list[Generated], float]:
    """Return a generator, some jobs, and the present: just after the last entry, or much later."""
    rng = random.Random(seed)
    jobs = [random_job(rng) for _ in range(rng.randint(1, 4))]
    return rng, jobs, max(job.now_s for job in jobs) + rng.choice([60, 2 * DAY_S, 400 * DAY_S])


def reported(jobs: list[Generated], now_s: float, from_s: float = 0.0, to_s: float = math.inf) -> Any:
    return report([job.history(now_s) for job in jobs], Terms(start_s=START_S), from_s, to_s, now_s)


def boundaries(rng: random.Random, jobs: list[Generated], count: int) -> list[float]:
    """Return times on and around entries and the ends of contract years."""
    times = [line[1] + shift_s for job in jobs for line in job.lines for shift_s in (0, 0.5)]
    times += [job.now_s + shift_s for job in jobs for shift_s in (0, 1, SILENT_S / 2)] * 10
    times += [datetime(year, 1, 1, tzinfo=UTC).timestamp() for year in (2025, 2026)] * 10
    return [0.0, *sorted(set(rng.sample(times, count))), math.inf]


def test_report_counts_exactly_the_failures_and_lost_jobs() -> None:
    for seed in SEEDS:
        _, jobs, now_s = fleet(seed)
        recent = [job for job in jobs if not job.ended and now_s - job.now_s <= SILENT_S]
        lost = sum(not job.ended for job in jobs) - sum(not job.gone for job in recent)
        found = reported(jobs, now_s)
        assert found["total"]["failures"] == sum(job.failures for job in jobs) + lost, seed
        assert found["total"]["resolved"] == sum(job.resolved for job in jobs), seed
        assert (found["jobs"]["lost"], found["provisional"]) == (lost, bool(recent)), seed


@pytest.mark.extended
@pytest.mark.slow
def test_no_sequence_of_corrections_raises_a_rate_or_removes_or_moves_a_failure() -> None:
    for seed in SEEDS:
        rng, jobs, now_s = fleet(seed)
        periods = [(0.0, math.inf), *pairwise(boundaries(rng, jobs, 1))]
        before = [reported(jobs, now_s, *period) for period in periods]
        for step in range(10):
            job = jobs[0] if step % 2 else rng.choice(jobs)
            body = {"about": "correction", "incident": rng.randint(1, job.incidents), "by": "", "reason": ""}
            body |= rng.choice([{}, {"resolved": False}, {"resolved": True}])
            body |= rng.choice([{}, *({"cause": cause.value} for cause in Cause)])
            job.lines.append((len(job.lines) + 1, now_s - 1, "note", body))
            after = [reported(jobs, now_s, *period) for period in periods]
            for old, new in zip(before, after, strict=True):
                assert_no_better(old, new, seed)
            before = after


def assert_no_better(old: Any, new: Any, seed: int) -> None:
    for was, now in zip([old["total"], *old["years"]], [new["total"], *new["years"]], strict=True):
        assert all((now[rate] or 0) <= (was[rate] or 0) for rate in RATES), seed
        assert now["resolved_supported"] <= was["resolved_supported"], seed
        assert now.get("credit_due", 0) >= was.get("credit_due", 0), seed
    for was, now in zip(old["incidents"], new["incidents"], strict=True):
        assert now["time"] == was["time"], seed
        assert now["counted"] >= was["counted"] and now["supported"] >= was["supported"], seed
    assert all(new[key] == old[key] for key in ("jobs", "provisional", "node_uptime")), seed
    assert (new["gpu_time"]["kept"] or 0) <= (old["gpu_time"]["kept"] or 0), seed


@pytest.mark.slow
def test_adjacent_periods_add_up_and_agree_on_every_contract_year() -> None:
    for seed in SEEDS:
        rng, jobs, now_s = fleet(seed)
        whole = reported(jobs, now_s)
        parts = [reported(jobs, now_s, *period) for period in pairwise(boundaries(rng, jobs, 5))]
        assert [one for part in parts for one in part["incidents"]] == whole["incidents"], seed
        for count in COUNTS:
            assert sum(part["total"][count] for part in parts) == whole["total"][count], seed
            assert sum(part["under_contract"][count] for part in parts) == whole["total"][count], seed
            assert sum(year[count] for year in whole["years"]) == whole["total"][count], seed
        for cost in ("steps_lost", "steps_recomputed", "stalled_s", "wasted_gpu_s"):
            assert sum(part[cost] for part in parts) == pytest.approx(whole[cost]), seed
        assert sum(part["jobs"]["hours"] for part in parts) == pytest.approx(whole["jobs"]["hours"]), seed
        assert sum((Counter(part["causes"]) for part in parts), Counter()) == Counter(whole["causes"]), seed
        assert all(year in whole["years"] for part in parts for year in part["years"]), seed


def test_planned_maintenance_is_never_a_resolved_failure_or_hardware() -> None:
    rng, job = random.Random(0), Generated()
    for _ in range(300):
        job.maintenance(rng)
    for _ in range(100):
        job.maintenance(rng, ROLLED_BACK)
    job.end()
    found = reported([job], job.now_s)
    assert (found["total"]["failures"], found["total"]["resolved"]) == (100, 0), "only the rollbacks"
    assert {one["cause"] for one in found["incidents"]} <= {"operator", "scheduler", "unknown"}


@pytest.mark.parametrize("signal", [*FAULTS, *NOT_FAULTS], ids=lambda one: one["detail"] or one["kind"])
def test_migration_counts_only_on_a_real_warning(signal: dict[str, Any]) -> None:
    job = Generated()
    job.move("the policy", job.decide(signal))
    [failure] = job.history(job.now_s).failures
    found = classify(failure)
    assert (found.counted and found.resolved) is (signal in FAULTS)


def test_flapping_warning_counts_once_until_it_pauses_for_a_day() -> None:
    job = Generated()
    for hours, node in ((0, "a"), (20, "a"), (20, "a"), (1, "b"), (25, "a")):
        job.now_s += hours * 3600
        job.move("the policy", job.decide(FAULTS[1], node))
    job.move("the policy", job.decide(FAULTS[1], "a"), ROLLED_BACK)
    rows = reported([job], job.now_s)["incidents"]
    assert [one["counted"] for one in rows] == [True, False, False, True, True, True]
    assert rows[2]["exempt"] == "the same warning as incident 1" and not rows[-1]["resolved"]


def test_lost_job_counts_at_once_at_the_controllers_last_entry() -> None:
    for seed in SEEDS:
        job = random_job(random.Random(seed))
        if job.ended:
            continue
        for gone, wait_s, lost in ((True, 1, True), (False, 1, False), (False, 2 * SILENT_S, True)):
            job.gone = gone
            losses = [one.time_s for one in job.history(job.now_s + wait_s).failures if one.number is None]
            assert losses == [job.now_s] * lost, seed
            assert reported([job], job.now_s + wait_s)["provisional"] is (wait_s < SILENT_S), seed


@pytest.mark.parametrize(("away_s", "failures"), [(60.0, 0), (2 * SILENT_S, 1)])
def test_restarting_and_stopping_a_long_lost_job_keeps_its_loss(away_s: float, failures: int) -> None:
    job = Generated()
    lost_s = job.now_s
    job.now_s += away_s
    job.write("note", {"about": "controller", "term": 1})
    job.write("end", {"exit_code": 143, "by": "stop"})
    assert reported([job], job.now_s, to_s=lost_s + 1)["total"]["failures"] == failures


def test_running_job_leaves_earlier_contract_years_final() -> None:
    job = Generated(now_s=START_S + 400 * DAY_S)
    assert [year["provisional"] for year in reported([job], job.now_s)["years"]] == [False, True]
    assert not reported([job], job.now_s, to_s=START_S + 300 * DAY_S)["provisional"]
    assert reported([job], job.now_s, to_s=START_S + 390 * DAY_S)["provisional"]


def test_rate_equal_to_the_target_meets_it() -> None:
    job = Generated()
    job.death(ROLLED_BACK)
    for _ in range(999):
        job.death()
    [year] = report([job.history(job.now_s)], Terms(target=99.9 / 100), 0.0, math.inf, job.now_s)["years"]
    assert year["met"]
