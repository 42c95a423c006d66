"""Compute a run's statistics without the dashboard's own reader."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from keepstep.client.step_reports import RunReports
from keepstep.dashboard.stats import RunStats, stats_of_rows
from keepstep.dashboard.step_rows import STEP_ROW


def step_row(step: int, generation: int, time_s: float, loss: float | None) -> tuple[float, ...]:
    """Return one report as a row of `STEP_ROW`."""
    return step, generation, time_s, math.nan if loss is None else loss, loss is not None


def compute_stats(
    status: Mapping[str, Any], incidents: Sequence[Mapping[str, Any]], reports: RunReports, now_s: float
) -> RunStats:
    """Like `stats_of_rows`, from reports that were read line by line."""
    rows = [
        np.array(
            [step_row(line.step, line.generation, line.time_s, line.charted_loss) for line in lines], STEP_ROW
        )
        for _, lines in sorted(reports.lines.items())
    ]
    missing = sorted(set(range(int(status.get("world_size") or 0))) - set(reports.ranks()))
    return stats_of_rows(status, incidents, rows, now_s, missing_ranks=missing)
