"""The analysis as tables and sentences, for the terminal and the page alike."""

from __future__ import annotations

from dataclasses import dataclass

from keepstep.tools.cost.analysis import Analysis, against, count, hours, money
from keepstep.tools.cost.simulation import World

LLAMA_MFU = "Llama 3 reports 38-43%"
# As in docs/cost.md, which has their full sources.
FORMULAS = (
    ("Young's interval", "√(2δM)", "Young, CACM 1974"),
    ("Daly's interval", "√(2δM) · (1 + ⅓√(δ/2M) + ⅑ δ/2M) − δ", "Daly, FGCS 2006, equation 37"),
    ("time that training for τ takes", "M e^(R/M) (e^((τ+δ)/M) − 1)", "Daly 2006, section 3"),
    ("failures that find no spare", "Erlang's loss formula", "Erlang 1917"),
    ("share of a replica group's time that it is away", "λR / (1 + λR)", "Barlow and Proschan 1965"),
    (
        "time that training for τ takes with live migration",
        "(M/(1−p) + M·(e^(R/M) − 1)) · (e^((1−p)·(τ·(1+o) + δ)·e^(p·r/M)/M) − 1)",
        "ours",
    ),
    ("p, the share of failures that it resolves", "q·(1−B) / (1 − q·B·(1 − e^(−R/M)))", "ours"),
    ("failures in one lead time that want a spare", "q·L / (M·(e^(R/M) − q·(e^(R/M) − 1)))", "ours"),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Table:
    title: str
    columns: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]


def tables(analysis: Analysis) -> list[Table]:
    """Strategies, numbers of spares, influences."""
    job = analysis.inputs.job_h is not None
    strategies = Table(
        title="In a year",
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
    spares = Table(
        title="The number of spares that costs least",
        columns=("spare", "how many", "cost", "of it idle"),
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
    influences = Table(
        title="What matters most: a year's cost when one input is halved and doubled",
        columns=("input", "yours, half", "double", "migrating, half", "double"),
        rows=tuple((one.name, *map(money, (*one.today, *one.migrating))) for one in analysis.influences),
    )
    return [strategies, spares, influences]


def given(analysis: Analysis) -> list[str]:
    """What was put in, defaults included: nobody can judge the figures without it."""
    one = analysis.inputs
    return [
        f"{one.gpus:,} GPUs in nodes of {one.node_gpus}, at ${one.gpu_hour:g} an hour. A failure every {hours(one.mttf_h)}; its machine is back, "
        f"or replaced, after {hours(one.lead_time_h)}.",
        f"Checkpoints: every {hours(one.interval_h)}, written in {hours(one.write_h)}. A failure is found after {hours(one.detect_h)}; the first new "
        f"step comes {hours(one.restart_h)} later. In memory: every {hours(one.memory_interval_h)}, in {hours(one.memory_write_h)}.",
        f"Replica dropping: groups of {one.group_gpus} GPUs; the others stand for {hours(one.drop_h)}; each step takes {one.drop_overhead:.1%} longer.",
        f"Live migration: {one.resolved:.0%} of failures resolved while there is a spare, in {hours(one.recovery_h)}; each step takes {one.overhead:.1%} longer.",
    ]


def words(analysis: Analysis) -> list[tuple[str, list[str]]]:
    """What speaks against live migration; what vendors' 30-50% would mean here; where the figures come from."""
    return [
        ("What speaks against live migration", against(analysis)),
        ("A cluster at 30-50% of its theoretical performance", _quoted(analysis)),
        ("How this was calculated", _sources(analysis)),
    ]


def _quoted(analysis: Analysis) -> list[str]:
    inputs, today = analysis.inputs, analysis.rows[0]
    needed = " or ".join(f"every {hours(mttf)} ({share:.0%})" for share, mttf in analysis.quoted.items())
    return [
        f"Yours would run at {inputs.mfu * today.goodput:.0%}: kernels at {inputs.mfu:.0%} of the peak ({LLAMA_MFU}) in "
        f"{today.goodput:.1%} of the time. Most of the gap is the kernels', and no recovery closes it.",
        f"With your checkpoints failures alone would bring that about if one came {needed}; yours come every "
        f"{hours(inputs.mttf_h)}.",
    ]


def _sources(analysis: Analysis) -> list[str]:
    worst = max(abs(row.simulated / row.goodput - 1) if row.goodput else 0.0 for row in analysis.rows)
    return [
        *(f"{what[0].upper()}{what[1:]}: {formula} ({source})." for what, formula, source in FORMULAS),
        "M: mean time to failure. τ: training between two checkpoints. δ: the time to write one. R: from a failure to the first new step. "
        "λ: failures of one group. q: share of failures that live migration resolves while there is a spare. r: how long each of them takes. "
        "o: what it adds to a step. L: until a failed machine is a spare again. B: the share that finds no spare, by Erlang's formula. "
        "More in docs/cost.md.",
        f"Goodput is the share of the time that brings new steps. The column beside it is the same job simulated failure by failure; they differ by {worst:.1%} at most.",
        "Rows without spares take it that a replacement is found within the restart time: whoever keeps that machine ready "
        "pays for it elsewhere.",
        *_unlike_the_formulas(analysis.world),
    ]


def _unlike_the_formulas(world: World) -> list[str]:
    """What the simulated column knows beyond the formulas, and for which rows it makes no difference."""
    said = []
    if world != World():
        said.append(
            "--together, --offenders and --lead-spread change the simulated column alone: every other figure, the cost included, "
            "is that of failures which come one by one, and of machines that are cured."
        )
    if world.together:
        said.append(
            "That failures come together only harms live migration here: it uses up spares, while a restart is taken to find any "
            "number of replacements in time, and a rack to belong to one replica group."
        )
    return said
