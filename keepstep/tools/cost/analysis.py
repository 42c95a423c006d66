"""Compute each strategy's annual cost, the best number of spares, sensitivities and caveats."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from keepstep.core.overhead import OVERHEAD_CEILING, format_overhead
from keepstep.tools.cost.formulas import unavailable, wall_per_segment
from keepstep.tools.cost.inputs import YEAR_H, Inputs
from keepstep.tools.cost.simulation import Deviations, simulate
from keepstep.tools.cost.strategies import Strategy, in_place, mean_pause_h, migration, strategies

if TYPE_CHECKING:
    from keepstep.sim.traces.trace import Trace

MAX_SPARES = 1_000
QUOTED = (0.5, 0.3)  # the shares of theoretical performance that vendors quote for clusters


def goodput(strategy: Strategy, inputs: Inputs) -> float:
    """Return the share of the job's time spent on new steps, from 0 to 1. Idle spares are not included."""
    if strategy.groups:
        return _dropping(strategy, inputs.mttf_h)
    mttf_h = inputs.mttf_h
    share = in_place(inputs, strategy.resolved)
    lost_mttf_h = mttf_h / (1 - share) if share < 1 else math.inf
    # A failure resolved in place only adds time. A failure during a recovery restarts that recovery.
    stretch = math.exp(min(500.0, mean_pause_h(strategy, inputs) / mttf_h))
    segment_h = (strategy.interval_h * (1 + strategy.overhead) + strategy.write_h) * stretch
    wall_h = wall_per_segment(segment_h, strategy.restart_h, lost_mttf_h, mttf_h)
    return strategy.interval_h / wall_h


def _dropping(strategy: Strategy, mttf_h: float) -> float:
    """Return the goodput of replica dropping.

    Groups fail independently. A failed group is down until its machine is replaced, and the others pause
    briefly.
    """
    away = unavailable(1 / (mttf_h * strategy.groups), strategy.restart_h)
    stalls = (1 - away) * strategy.recovery_h / mttf_h
    return max(0.0, 1 - away) * math.exp(-stalls) / (1 + strategy.overhead)


@dataclass(frozen=True, slots=True, kw_only=True)
class StrategyRow:
    """The annual figures of one strategy. `job_h` is the expected job duration, if a length was given."""

    strategy: Strategy
    goodput: float
    simulated: float
    wasted_gpu_h: float
    idle_gpu_h: float
    money: float
    job_h: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Spares:
    """The cheapest number of spares of one size, its annual cost, and the idle part of that cost."""

    unit_gpus: int
    count: int
    money: float
    idle_money: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Sensitivity:
    """The annual cost with one input halved and doubled, for the user's checkpoints and for live migration."""

    name: str
    today: tuple[float, float]
    migrating: tuple[float, float]

    @property
    def swing(self) -> float:
        return max(abs(high - low) for low, high in (self.today, self.migrating))


@dataclass(frozen=True, slots=True, kw_only=True)
class CostAnalysis:
    """Everything that `keepstep cost` prints."""

    inputs: Inputs
    deviations: Deviations
    rows: tuple[StrategyRow, ...]
    spares: tuple[Spares, ...]
    sensitivities: tuple[Sensitivity, ...]
    quoted: dict[float, float]  # goodput -> the mean time to failure that results in it
    break_even: dict[str, float | None]  # by the key of each other strategy; see `break_even_overhead`
    assumptions: tuple[str, ...] = ()  # how the failure rate and the measured inputs were obtained
    trace: Trace | None = None

    def row(self, key: str) -> StrategyRow | None:
        return next((row for row in self.rows if row.strategy.key == key), None)


def analyse(
    inputs: Inputs, *, failures: int = 10_000, seed: int = 1, deviations: Deviations | None = None
) -> CostAnalysis:
    """Evaluate every strategy with both the closed form and the simulation."""
    rows = []
    for strategy in strategies(inputs):
        share = goodput(strategy, inputs)
        rows.append(
            StrategyRow(
                strategy=strategy,
                goodput=share,
                simulated=simulate(
                    strategy, inputs, failures=failures, seed=seed, deviations=deviations
                ).goodput,
                wasted_gpu_h=(1 - share) * inputs.gpus * YEAR_H,
                idle_gpu_h=strategy.idle_gpus * YEAR_H,
                money=yearly(strategy, inputs),
                job_h=inputs.job_h / share if inputs.job_h is not None and share > 0 else None,
            )
        )
    units = sorted({inputs.node_gpus, 1}, reverse=True)
    return CostAnalysis(
        inputs=inputs,
        deviations=deviations or Deviations(),
        rows=tuple(rows),
        spares=tuple(best_spares(inputs, unit) for unit in units),
        sensitivities=tuple(sensitivities(inputs)),
        quoted={share: mttf_for(share, inputs) for share in QUOTED},
        break_even={
            row.strategy.key: break_even_overhead(row.strategy, inputs)
            for row in rows
            if row.strategy.key != "migration"
        },
    )


def yearly(strategy: Strategy, inputs: Inputs) -> float:
    """Return the annual cost of the job's unproductive GPU time and of its idle spares."""
    return _unproductive_gpus(strategy, inputs) * YEAR_H * inputs.gpu_hour


def _unproductive_gpus(strategy: Strategy, inputs: Inputs) -> float:
    return (1 - goodput(strategy, inputs)) * inputs.gpus + strategy.idle_gpus


def break_even_overhead(other: Strategy, inputs: Inputs) -> float | None:
    """Return the overhead at which live migration, with its spares, costs as much as `other`.

    Returns None if it is no cheaper even without overhead, and at most `OVERHEAD_CEILING`.
    """
    target_gpus = _unproductive_gpus(other, inputs)
    migrating = migration(inputs)

    def is_cheaper(overhead: float) -> bool:
        return _unproductive_gpus(replace(migrating, overhead=overhead), inputs) < target_gpus

    if not is_cheaper(0.0):
        return None
    low = 0.0
    high = OVERHEAD_CEILING
    while high - low > 1e-9:
        middle = (low + high) / 2
        if is_cheaper(middle):
            low = middle
        else:
            high = middle
    return high


def best_spares(inputs: Inputs, unit_gpus: int) -> Spares:
    """Find the cheapest number of spares. Try every plausible count, as the cost may have local minima."""
    # Mean number of machines in repair, if spares never ran out.
    away = inputs.resolved * inputs.lead_time_h / inputs.mttf_h
    most = min(MAX_SPARES, math.ceil(away + 6 * math.sqrt(away) + 3))
    costs = [yearly(migration(inputs, count, unit_gpus), inputs) for count in range(most + 1)]
    count = costs.index(min(costs))
    idle = count * unit_gpus * YEAR_H * inputs.gpu_hour
    return Spares(unit_gpus=unit_gpus, count=count, money=costs[count], idle_money=idle)


def sensitivities(inputs: Inputs) -> list[Sensitivity]:
    """Return the sensitivities, largest first. Price and GPU count scale all costs and are omitted."""
    changes: dict[str, Callable[[float], Inputs]] = {
        "mean time to failure": lambda f: replace(inputs, mttf_h=inputs.mttf_h * f),
        "checkpoint interval": lambda f: replace(inputs, interval_h=inputs.interval_h * f),
        "checkpoint's write time": lambda f: replace(inputs, write_h=inputs.write_h * f),
        "detection and restart": lambda f: replace(
            inputs, detect_h=inputs.detect_h * f, restart_h=inputs.restart_h * f
        ),
        "failures not resolved": lambda f: replace(inputs, resolved=max(0.0, 1 - (1 - inputs.resolved) * f)),
        "recovery time": lambda f: replace(inputs, recovery_h=inputs.recovery_h * f),
        "replacement lead time": lambda f: replace(inputs, lead_time_h=inputs.lead_time_h * f),
        "overhead of each step": lambda f: replace(inputs, overhead=inputs.overhead * f),
    }
    found = []
    for name, change in changes.items():
        half, double = change(0.5), change(2.0)
        found.append(
            Sensitivity(
                name=name,
                today=(yearly(strategies(half)[0], half), yearly(strategies(double)[0], double)),
                migrating=(yearly(migration(half), half), yearly(migration(double), double)),
            )
        )
    return sorted(found, key=lambda sensitivity: -sensitivity.swing)


def mttf_for(share: float, inputs: Inputs) -> float:
    """Return the mean time to failure, in hours, at which the user's checkpoints give this goodput.

    Returns infinity if that goodput cannot be reached.
    """
    low, high = 1e-4, 1e7
    for _ in range(100):
        middle = (low * high) ** 0.5
        changed = replace(inputs, mttf_h=middle)
        low, high = (middle, high) if goodput(strategies(changed)[0], changed) < share else (low, middle)
    return high if high < 1e6 else float("inf")


def body(analysis: CostAnalysis) -> dict[str, Any]:
    """Return the analysis as JSON values. GPU-hours and costs are per year."""
    inputs = analysis.inputs
    return {
        "inputs": {name: getattr(inputs, name) for name in inputs.__slots__},
        "assumptions": list(analysis.assumptions),
        "trace": analysis.trace.body() if analysis.trace is not None else None,
        "strategies": [
            {
                "key": row.strategy.key,
                "name": row.strategy.name,
                "interval_h": row.strategy.interval_h if row.strategy.groups == 0 else None,
                "goodput": row.goodput,
                "goodput_simulated": row.simulated,
                "wasted_gpu_hours": row.wasted_gpu_h,
                "idle_spare_gpu_hours": row.idle_gpu_h,
                "money": row.money,
                "job_hours": row.job_h,
            }
            for row in analysis.rows
        ],
        "break_even_overhead": analysis.break_even,
        "best_spares": [
            {"unit_gpus": s.unit_gpus, "count": s.count, "money": s.money, "idle_money": s.idle_money}
            for s in analysis.spares
        ],
        "sensitivity": [
            {"input": i.name, "today": list(i.today), "migrating": list(i.migrating)}
            for i in analysis.sensitivities
        ],
        "mttf_hours_for_goodput": {
            str(share): mttf if mttf < float("inf") else None for share, mttf in analysis.quoted.items()
        },
        "against": caveats(analysis),
    }


def caveats(analysis: CostAnalysis) -> list[str]:
    """Return the arguments against live migration, with this cluster's figures."""
    inputs = analysis.inputs
    today, moving = analysis.row("checkpoint"), analysis.row("migration")
    assert today is not None and moving is not None
    sentences = []
    if moving.money > today.money:
        limit = analysis.break_even["checkpoint"]
        remedy = "cost more even at 0%" if limit is None else f"pay below {format_overhead(limit)}"
        sentences.append(
            f"Live migration does not pay: with an overhead of {format_overhead(inputs.overhead)}, it costs "
            f"{money(moving.money - today.money)} a year more than your current checkpoints. It would {remedy}."
        )
    tuned = analysis.row("daly")
    if tuned is not None and tuned.money < today.money:
        extra = tuned.money - moving.money
        more = f"saves {money(extra)} more" if extra >= 0 else f"costs {money(-extra)} more than that"
        sentences.append(
            f"A well-tuned checkpoint interval alone ({hours(tuned.strategy.interval_h)}) reaches "
            f"{tuned.goodput:.1%} goodput and saves {money(today.money - tuned.money)} a year at no "
            f"extra cost; live migration {more}."
        )
    cheapest = min(analysis.rows, key=lambda row: row.money)
    if cheapest is not moving:
        note = ", though with smaller batches while a group is down" if cheapest.strategy.groups else ""
        sentences.append(
            f"With these inputs, the cheapest strategy is {cheapest.strategy.name}: "
            f"{money(cheapest.money)}{note}."
        )
    spares = max(1, moving.strategy.spares)
    year = YEAR_H * inputs.gpu_hour
    sentences.append(
        f"Spares are idle: {spares} cost{'s' if spares == 1 else ''} {money(spares * inputs.node_gpus * year)} "
        f"a year as whole nodes, or {money(spares * year)} as single ranks, but replacing a lost node "
        f"takes {inputs.node_gpus} single ranks."
    )
    sentences.append(
        "Overhead is paid at every step, and your job's overhead and recovery time can be far from the "
        "defaults. --ledger takes both from a job, and `keepstep guarantee report` gives the share "
        "for --resolved."
    )
    return sentences


def money(amount: float) -> str:
    """Format an amount of money, such as $6.53M, $307k or $12."""
    return f"${count(amount)}"


def count(amount: float) -> str:
    """Format a count, such as 6.53M, 307k or 12."""
    if amount >= 999_500:
        return f"{amount / 1e6:,.{0 if amount >= 99.95e6 else 2}f}M"
    return f"{amount / 1e3:,.0f}k" if amount >= 1000 else f"{amount:,.0f}"


def hours(time_h: float) -> str:
    """Format a duration given in hours, such as 3 h, 41 min or 30 s."""
    for unit, length_h in (("d", 24.0), ("h", 1.0), ("min", 1 / 60)):
        if time_h >= (2 * length_h if unit == "d" else length_h):
            return f"{time_h / length_h:.3g} {unit}"
    return f"{time_h * 3600:.3g} s"
