"""The closed form and the simulation agree, and simulation-only effects have the expected sign."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from keepstep.core.overhead import OVERHEAD_CEILING
from keepstep.tools.cost.analysis import (
    CostAnalysis,
    analyse,
    best_spares,
    break_even_overhead,
    goodput,
    yearly,
)
from keepstep.tools.cost.formulas import (
    daly_interval,
    erlang_b,
    unavailable,
    wall_per_segment,
    young_interval,
)
from keepstep.tools.cost.inputs import FailureRate, Inputs
from keepstep.tools.cost.simulation import Deviations, simulate
from keepstep.tools.cost.strategies import checkpoints, migration, strategies
from tests.support.work import lines_run

MEDIUM = Inputs(gpus=2_048, gpu_hour=3, mttf_h=14.42, spares=4)
LARGE = Inputs(gpus=16_384, gpu_hour=3, mttf_h=1.8, spares=16, interval_h=0.5)
SMALL = Inputs(gpus=64, gpu_hour=2, mttf_h=200, spares=1, group_gpus=8, restart_h=2, lead_time_h=72)


@pytest.mark.slow
@pytest.mark.parametrize("inputs", [MEDIUM, LARGE, SMALL], ids=["2048", "16384", "64"])
def test_closed_form_and_simulation_agree_within_2_percent(inputs: Inputs) -> None:
    for strategy in strategies(inputs):
        expected = 1 - goodput(strategy, inputs)
        seen = 1 - simulate(strategy, inputs, failures=60_000, seed=2).goodput
        assert seen == pytest.approx(expected, rel=0.02), strategy.name


@pytest.mark.slow
@pytest.mark.parametrize(
    "inputs",
    [
        pytest.param(replace(LARGE, spares=0), id="no spare"),
        pytest.param(replace(LARGE, spares=1, lead_time_h=0.25), id="spare from the scheduler"),
        pytest.param(replace(MEDIUM, spares=1, local_mirrors=True), id="local mirrors"),
        pytest.param(replace(MEDIUM, spares=0, recovery_h=0.5), id="recovery longer than a restart"),
    ],
)
def test_closed_form_and_simulation_agree_on_waits_and_lost_hosts(inputs: Inputs) -> None:
    strategy = migration(inputs)
    seen = 1 - simulate(strategy, inputs, failures=60_000, seed=2).goodput
    assert seen == pytest.approx(1 - goodput(strategy, inputs), rel=0.02)


@pytest.mark.parametrize(
    ("changes", "lost_min"),
    [
        pytest.param({"crashes": 1}, 0.5, id="a crash needs no spare"),
        pytest.param({}, 15, id="a broken machine costs only the wait"),
        pytest.param({"spares": 1}, 0.5, id="a spare saves the wait"),
        pytest.param(
            {"local_mirrors": True, "host_losses": 0.2}, 15 + 0.2 * 90, id="only a lost host rolls back"
        ),
    ],
)
def test_time_lost_per_rare_failure(changes: dict[str, Any], lost_min: float) -> None:
    rare = replace(MEDIUM, mttf_h=1e6, spares=0, resolved=1, crashes=0, overhead=0, write_h=0)
    inputs = replace(rare, **changes)
    assert (1 - goodput(migration(inputs), inputs)) * 60e6 == pytest.approx(lost_min, rel=0.01)


def test_break_even_does_not_depend_on_the_price() -> None:
    current = strategies(MEDIUM)[0]
    overhead = break_even_overhead(current, MEDIUM)
    assert overhead and break_even_overhead(current, replace(MEDIUM, gpu_hour=0)) == overhead


def test_any_overhead_beats_a_job_that_never_reaches_its_checkpoint() -> None:
    inputs = replace(MEDIUM, interval_h=1e5, spares=0)
    assert break_even_overhead(strategies(inputs)[0], inputs) == OVERHEAD_CEILING


def test_ten_thousand_failures_are_simulated_with_bounded_work() -> None:
    assert simulate(migration(MEDIUM), MEDIUM, failures=10_000).failures == 10_000
    assert lines_run(lambda: simulate(migration(MEDIUM), MEDIUM, failures=10_000)) < 1_000_000


def test_simulation_is_reproducible_by_seed() -> None:
    first, again = (simulate(migration(MEDIUM), MEDIUM, failures=500, seed=5) for _ in range(2))
    assert first == again != simulate(migration(MEDIUM), MEDIUM, failures=500, seed=6)


@pytest.mark.parametrize(
    "worse", [Deviations(together=0.3), Deviations(offenders=0.5)], ids=["together", "offenders"]
)
def test_correlated_or_repeated_failures_use_more_spares(worse: Deviations) -> None:
    plain = simulate(migration(MEDIUM), MEDIUM)
    hard = simulate(migration(MEDIUM), MEDIUM, deviations=worse)
    assert hard.no_spare > 1.3 * plain.no_spare
    assert hard.goodput < plain.goodput


@pytest.mark.slow
def test_repeat_failures_affect_every_strategy() -> None:
    """If half of the repaired machines stay faulty, failures double, most of them soon after another."""
    for strategy in strategies(MEDIUM):
        plain, again = (
            1 - simulate(strategy, MEDIUM, deviations=deviations).goodput * (1 + strategy.overhead)
            for deviations in (Deviations(), Deviations(offenders=0.5))
        )
        assert again > 1.4 * plain, strategy.name


def test_only_the_mean_of_the_lead_time_matters() -> None:
    """Erlang's formula holds for any distribution, and the simulation must agree."""
    spread = simulate(migration(MEDIUM), MEDIUM, failures=40_000, deviations=Deviations(lead_spread=1.0))
    fixed = simulate(migration(MEDIUM), MEDIUM, failures=40_000)
    assert spread.no_spare == pytest.approx(fixed.no_spare, rel=0.1)
    assert spread.no_spare != fixed.no_spare, "the spread never reached the simulation"


def test_formulas_match_known_values() -> None:
    assert young_interval(write=1, mttf=50) == 10
    assert daly_interval(write=1, mttf=50) == pytest.approx(10 * (1 + 0.1 / 3 + 0.01 / 9) - 1)
    assert daly_interval(write=10, mttf=5) == 5
    assert erlang_b(0, 3) == 1 and erlang_b(1, 1) == 0.5 and erlang_b(2, 1) == pytest.approx(0.2)
    assert unavailable(rate=1, back=1) == 0.5
    assert wall_per_segment(1, 0, 1e9, 1e9) == pytest.approx(1)
    assert wall_per_segment(1, 1, float("inf"), 1) == 1
    assert wall_per_segment(1e6, 0, 1, 1) == float("inf")


def test_no_fixed_interval_beats_dalys() -> None:
    best_h = daly_interval(MEDIUM.write_h, MEDIUM.mttf_h)
    best = goodput(checkpoints(MEDIUM, "", "", best_h), MEDIUM)
    for factor in (0.5, 0.8, 1.25, 2):
        assert goodput(checkpoints(MEDIUM, "", "", best_h * factor), MEDIUM) < best


@pytest.mark.parametrize("unit", [1, 8])
def test_best_number_of_spares_beats_every_other(unit: int) -> None:
    best = best_spares(MEDIUM, unit)
    others = [yearly(migration(MEDIUM, count, unit), MEDIUM) for count in range(3 * best.count + 10)]
    assert best.money == min(others) and others.index(best.money) == best.count > 0


@pytest.fixture(scope="module")
def analysis() -> CostAnalysis:
    return analyse(MEDIUM, failures=1000)


def test_mttf_for_a_goodput_inverts_the_model(analysis: CostAnalysis) -> None:
    for share, mttf_h in analysis.quoted.items():
        rare = replace(MEDIUM, mttf_h=mttf_h)
        assert goodput(strategies(rare)[0], rare) == pytest.approx(share, rel=1e-3)


def test_sensitivities_are_sorted_largest_first(analysis: CostAnalysis) -> None:
    swings = [sensitivity.swing for sensitivity in analysis.sensitivities]
    assert swings == sorted(swings, reverse=True)
    assert analysis.sensitivities[0].name == "mean time to failure"


@pytest.mark.parametrize(
    ("field", "value"), [("gpus", 0), ("mttf_h", 0), ("resolved", 1.5), ("restart_h", -1), ("spares", -1)]
)
def test_invalid_input_error_names_the_field(field: str, value: float) -> None:
    with pytest.raises(ValueError, match=field):
        replace(MEDIUM, **{field: value})


def test_zero_failure_rate_is_rejected() -> None:
    with pytest.raises(ValueError, match="failure rate must be above 0"):
        FailureRate(per_node_day=0)
