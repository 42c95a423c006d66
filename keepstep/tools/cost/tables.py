"""The tables and text of the analysis, shared by the terminal and HTML output."""

from __future__ import annotations

from dataclasses import dataclass

from keepstep.core.overhead import format_overhead
from keepstep.tools.cost.analysis import CostAnalysis, caveats, count, hours, money
from keepstep.tools.cost.simulation import Deviations
from keepstep.tools.cost.strategies import migration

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
        "(M/(1−p) + M·(e^(R/M) − 1)) · (e^((1−p)·(τ·(1+o) + δ)·e^(P/M)/M) − 1)",
        "ours",
    ),
    ("the share p of failures that it resolves", "q·(1−h)", "ours"),
    ("its mean pause P per failure", "p·r + (p − q·c)·B·max(0, R−r)", "ours"),
    ("failures per lead time that need a spare", "(p − q·c)·L / (M·(e^(R/M) − p·(e^(R/M) − 1)))", "ours"),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class CostTable:
    title: str
    columns: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]


def tables(analysis: CostAnalysis) -> list[CostTable]:
    """Return the tables of strategies, break-even overheads, spare counts and sensitivities."""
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
    break_even = CostTable(
        title="Step overhead at which live migration breaks even",
        columns=("against", "overhead"),
        rows=tuple(
            (row.strategy.name, format_break_even(analysis.break_even[row.strategy.key]))
            for row in analysis.rows
            if row.strategy.key in analysis.break_even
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
    return [strategies, break_even, spares, sensitivities]


def format_break_even(overhead: float | None) -> str:
    if overhead is None:
        return "never: costs more even at 0%"
    return f"{overhead:.2%}" if overhead < 0.01 else format_overhead(overhead)


def describe_inputs(analysis: CostAnalysis) -> list[str]:
    """Describe all inputs, including defaults, so that the reader can judge the figures."""
    one = analysis.inputs
    failures = "the other failures" if one.local_mirrors else "failures"
    local = f"mirrors are local, so the {one.uncovered:.0%} of failures that lose a host roll back; "
    return [
        f"{one.gpus:,} GPUs in nodes of {one.node_gpus}, at ${one.gpu_hour:g} an hour. A failure every "
        f"{hours(one.mttf_h)}; a used spare is replaced after {hours(one.lead_time_h)}.",
        *analysis.assumptions,
        f"Checkpoints: every {hours(one.interval_h)}, written in {hours(one.write_h)}. A failure is "
        f"detected after {hours(one.detect_h)}; the first new step comes {hours(one.restart_h)} later. "
        f"In memory: every {hours(one.memory_interval_h)}, written in {hours(one.memory_write_h)}.",
        f"Replica dropping: groups of {one.group_gpus} GPUs; the others pause for {hours(one.drop_h)}; "
        f"each step takes {one.drop_overhead:.1%} longer.",
        f"Live migration: {local if one.local_mirrors else ''}{one.resolved:.0%} of {failures} lose no step, "
        f"and take {hours(one.recovery_h)}; each step takes {format_overhead(one.overhead)} longer. Crashes "
        f"({one.crashes:.0%} of failures) need no spare. The rest take {hours(migration(one).wait_h)} if none is idle.",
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
        "that live migration resolves if a copy of the state is left. h: share that leave none, because they "
        "lose a host with local mirrors. c: share of crashes. r: duration of a migration. o: its "
        "step time overhead. L: time until a used spare is replaced. B: share of failures "
        "that find no spare, by Erlang's formula.",
        "Goodput is the share of time spent on new steps. The next column is a simulation of the same "
        f"job; they differ by {worst:.1%} at most.",
        "Every strategy gets a replacement machine from the scheduler within the restart time, and none "
        "pays for keeping it ready. Only the job's own idle spares count as cost.",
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
