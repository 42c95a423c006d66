"""Chart the annual cost by strategy and by number of spares."""

from __future__ import annotations

import io

from keepstep.tools.cost.analysis import CostAnalysis, yearly
from keepstep.tools.cost.inputs import YEAR_H
from keepstep.tools.cost.strategies import migration

WASTE, IDLE, INK = "#1f4e79", "#9ec5e8", "#333333"


def png(analysis: CostAnalysis) -> bytes:
    """Return the chart as PNG data. Raises ImportError without matplotlib."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    inputs, rows = analysis.inputs, analysis.rows[::-1]
    with pyplot.rc_context({"font.size": 10, "axes.spines.top": False, "axes.spines.right": False}):
        figure, (bars, line) = pyplot.subplots(
            1, 2, figsize=(12, 4.2), width_ratios=(1.7, 1), layout="constrained"
        )
        names = [row.strategy.name for row in rows]
        wasted = [row.wasted_gpu_h * inputs.gpu_hour / 1e6 for row in rows]
        idle = [row.idle_gpu_h * inputs.gpu_hour / 1e6 for row in rows]
        bars.barh(names, wasted, color=WASTE, label="wasted GPU time")
        bars.barh(names, idle, left=wasted, color=IDLE, label="idle spares")
        for place, row in enumerate(rows):
            bars.annotate(f" {row.goodput:.1%}", (wasted[place] + idle[place], place), va="center", color=INK)
        bars.set_xlabel("million $ a year (bar labels show goodput)")
        bars.set_title(f"{inputs.gpus:,} GPUs, a failure every {inputs.mttf_h:.3g} h", loc="left", color=INK)
        bars.legend(frameon=False, loc="lower right")
        if price := inputs.gpu_hour:
            top = bars.secondary_xaxis(
                "top", functions=(lambda cost: cost / price, lambda used: used * price)
            )
            top.set_xlabel("million GPU-hours a year")
        bars.margins(x=0.12)
        most = 2 * max(analysis.spares[0].count, 4) + 1
        counts = range(most)
        costs = [yearly(migration(inputs, count, analysis.spares[0].unit_gpus), inputs) for count in counts]
        share = [count * analysis.spares[0].unit_gpus * YEAR_H * inputs.gpu_hour / 1e6 for count in counts]
        line.plot(counts, [cost / 1e6 for cost in costs], color=WASTE, marker="o", markersize=3, label="all")
        line.plot(counts, share, color=IDLE, label="idle spares")
        line.axvline(analysis.spares[0].count, color="#c0392b", linewidth=1, linestyle=(0, (4, 3)))
        line.set_title(f"Live migration: {analysis.spares[0].count} spares cost least", loc="left", color=INK)
        line.set_xlabel(f"spares of {analysis.spares[0].unit_gpus} GPUs; million $ a year")
        line.set_ylim(bottom=0)
        line.legend(frameon=False)
        held = io.BytesIO()
        figure.savefig(held, format="png", dpi=130, metadata={"Software": None})
        pyplot.close(figure)
    return held.getvalue()
