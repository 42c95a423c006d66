"""The tables and text of the analysis, shared by the terminal and HTML output."""

from __future__ import annotations

from dataclasses import dataclass

from keepstep.tools.cost.analysis import CostAnalysis, caveats, count, hours, money
from keepstep.tools.cost.simulation import Deviations

LLAMA_MFU = "Llama 3 reports 38-43%"
# As in keepstep/tools/cost/README.md, which has their full sources.
FORMULAS = (
    ("Young's interval", "√(2δM)", "Young, CACM 1974"),
    ("Daly's interval", "√(2δM) · (1 + ⅓√(δ/2M) + ⅑ δ/2M) − δ", "Daly, FGCS 2006, equation 37"),
    ("wall time to train for τ", "M e^(R/M) (e^((τ+δ)/M) − 1)", "Daly 2006, section 3"),
    ("failures that find no spare", "Erlang's loss formula", "Erlang 1917"),
    ("share of time that a replica group is down", "λR / (1 + λR)", "Barlow and Proschan 1965"),
    (
        "wall time to train for τ with live migration",
        "(M/(1−p) + M·(e^(R/M) − 1)) · (e^((1−p)·(τ·(1+o) + δ)·e^(p·r/M)/M) − 1)",
        "ours",
    ),
    ("p, the share of failures that it resolves", "q·(1−B) / (1 − q·B·(1 − e^(−R/M)))", "ours"),
    ("failures per lead time that need a spare", "q·L / (M·(e^(R/M) − q·(e^(R/M) − 1)))", "ours"),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class CostTable:
    title: str
    columns: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]


def tables(analysis: CostAnalysis) -> list[CostTable]:
    """Return the tables of strategies, spare counts and sensitivities."""
    job = analysis.inputs.job_h is not None
    strategies = CostTable(
        title="Per year",
        columns=(
            "strategy",
            "saved every",
            "goodput",
            "simulated",
            "GPU-h wasted",
            "GPU-h idle",
            "cost",
            *(("takes",) if job else ()),
        ),
        rows=tuple(
            (
                row.strategy.name,
                "-" if row.strategy.groups else hours(row.strategy.interval_h),
                f"{row.goodput:.1%}",
                f"{row.simulated:.1%}",
                count(row.wasted_gpu_h),
                count(row.idle_gpu_h),
                money(row.money),
                *((hours(row.job_h) if row.job_h is not None else "never ends",) if job else ()),
            )
            for row in analysis.rows
        ),
    )
    spares = CostTable(
        title="Cheapest number of spares",
        columns=("spare", "count", "cost", "of which idle"),
        rows=tuple(
            (
                "single GPU" if one.unit_gpus == 1 else f"node of {one.unit_gpus} GPUs",
                str(one.count),
                money(one.money),
                money(one.idle_money),
            )
            for one in analysis.spares
        ),
    )
    sensitivities = CostTable(
        title="Sensitivity: annual cost when one input is halved or doubled",
        columns=("input", "current, half", "double", "migrating, half", "double"),
        rows=tuple((one.name, *map(money, (*one.today, *one.migrating))) for one in analysis.sensitivities),
    )
    return [strategies, spares, sensitivities]


def describe_inputs(analysis: CostAnalysis) -> list[str]:
    """Describe all inputs, including defaults, so that the reader can judge the figures."""
    one = analysis.inputs
    return [
        f"{one.gpus:,} GPUs in nodes of {one.node_gpus}, at ${one.gpu_hour:g} an hour. A failure every "
        f"{hours(one.mttf_h)}; its machine is repaired or replaced after {hours(one.lead_time_h)}.",
        *analysis.assumptions,
        f"Checkpoints: every {hours(one.interval_h)}, written in {hours(one.write_h)}. A failure is "
        f"detected after {hours(one.detect_h)}; the first new step comes {hours(one.restart_h)} later. "
        f"In memory: every {hours(one.memory_interval_h)}, written in {hours(one.memory_write_h)}.",
        f"Replica dropping: groups of {one.group_gpus} GPUs; the others pause for {hours(one.drop_h)}; "
        f"each step takes {one.drop_overhead:.1%} longer.",
        f"Live migration: {one.resolved:.0%} of failures are resolved in {hours(one.recovery_h)} if a "
        f"spare is available; each step takes {one.overhead:.1%} longer.",
    ]


def text_sections(analysis: CostAnalysis) -> list[tuple[str, list[str]]]:
    """Return the text sections: caveats, the vendors' 30-50% figure in context, and the method."""
    return [
        ("Arguments against live migration", caveats(analysis)),
        ("A cluster at 30-50% of its theoretical performance", _quoted(analysis)),
        ("How this was calculated", _sources(analysis)),
    ]


def _quoted(analysis: CostAnalysis) -> list[str]:
    inputs, today = analysis.inputs, analysis.rows[0]
    needed = " or ".join(f"every {hours(mttf)} ({share:.0%})" for share, mttf in analysis.quoted.items())
    return [
        f"Yours would run at {inputs.mfu * today.goodput:.0%}: kernels at {inputs.mfu:.0%} of peak "
        f"({LLAMA_MFU}) for {today.goodput:.1%} of the time. Most of the gap is kernel efficiency, "
        "which recovery cannot improve.",
        "With your checkpoints, failures alone would explain such a figure only if one occurred "
        f"{needed}; yours occur every {hours(inputs.mttf_h)}.",
    ]


def _sources(analysis: CostAnalysis) -> list[str]:
    worst = max(abs(row.simulated / row.goodput - 1) if row.goodput else 0.0 for row in analysis.rows)
    return [
        *(f"{what[0].upper()}{what[1:]}: {formula} ({source})." for what, formula, source in FORMULAS),
        "M: mean time to failure. τ: training time between checkpoints. δ: time to write one. R: time "
        "from a failure to the first new step. λ: failure rate of one group. q: share of failures "
        "that live migration resolves if a spare is available. r: duration of a migration. o: its "
        "step time overhead. L: time until a failed machine is a spare again. B: share of failures "
        "that find no spare, by Erlang's formula.",
        "Goodput is the share of time spent on new steps. The next column is a simulation of the same "
        f"job; they differ by {worst:.1%} at most.",
        "Strategies without spares assume that a replacement machine is found within the restart "
        "time. The cost of keeping that machine ready is not included.",
        *_simulation_notes(analysis.deviations),
    ]


def _simulation_notes(deviations: Deviations) -> list[str]:
    """Explain which figures and strategies the simulation-only options affect."""
    notes = []
    if deviations != Deviations():
        notes.append(
            "--together, --offenders and --lead-spread affect only the simulated column. All other "
            "figures, including the cost, assume single failures and fully repaired machines."
        )
    if deviations.together:
        notes.append(
            "Correlated failures penalize only live migration here, because they use up spares. A "
            "restart is assumed to find any number of replacements in time, and a rack to belong to "
            "one replica group."
        )
    return notes
