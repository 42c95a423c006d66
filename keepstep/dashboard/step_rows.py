"""Step reports as NumPy rows: how they are parsed, and how the ranks are combined in bounded memory."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import numpy as np

from keepstep.client.clocks import Corrector
from keepstep.client.report_files import parse_entries
from keepstep.core.types import BACKWARD_LOSS_KEY

MAX_STEPS = 2_000_000  # the figures of a longer run cover its newest steps
STEP_ROW = np.dtype(
    [("step", "i8"), ("generation", "i4"), ("time_s", "f8"), ("loss", "f8"), ("has_loss", "?")]
)
_TOTALS_ROW = np.dtype(
    [
        ("step", "i8"),
        ("end_s", "f8"),
        ("low", "f8"),
        ("high", "f8"),
        ("sum", "f8"),
        ("count", "i4"),
        ("is_non_finite", "?"),
    ]
)
_NO_TOTALS = np.array((0, -np.inf, np.inf, -np.inf, 0.0, 0, False), _TOTALS_ROW)
_INTERPOLATED_ROWS = 64
_CLOCK_TOLERANCE_S = 1e-3


def parse_rows(text: str, corrector: Corrector, nodes: Mapping[int, str]) -> np.ndarray:
    """Return the step reports among the lines of `text`, with corrected times. `nodes` has each worker's node."""
    steps, generations, workers, times_s, losses, has_loss = _table(text.encode()).T
    is_valid = np.isfinite(times_s) & (steps >= 0) & (steps < 1 << 53) & (abs(generations) < 1 << 31)
    rows = np.empty(np.count_nonzero(is_valid), STEP_ROW)
    for name, column in zip(
        STEP_ROW.names or (), (steps, generations, times_s, losses, has_loss), strict=True
    ):
        rows[name] = column[is_valid]
    if corrector:
        workers = workers[is_valid]
        for start in range(0, len(rows), _INTERPOLATED_ROWS):
            part = slice(start, start + _INTERPOLATED_ROWS)
            _correct(rows["time_s"][part], workers[part].tolist(), corrector, nodes)
    return rows


def _correct(times_s: np.ndarray, workers: list[int], corrector: Corrector, nodes: Mapping[int, str]) -> None:
    """Correct times in place. A lookup costs more than parsing ten lines, so a steady offset is interpolated."""

    def corrected_s(index: int, *, is_in_order: bool = True) -> float:
        time_s, worker = float(times_s[index]), workers[index]
        return corrector.correct_s(nodes.get(worker, ""), time_s, worker if is_in_order else None) or time_s

    if workers.count(workers[0]) == _INTERPOLATED_ROWS and (np.diff(times_s) > 0).all():
        ends_s = times_s[[0, -1]]
        offsets_s = np.array([corrected_s(0), corrected_s(-1, is_in_order=False)]) - ends_s
        if abs(offsets_s[1] - offsets_s[0]) < _CLOCK_TOLERANCE_S:
            corrected_s(-1)  # the corrector must know how far this worker has come
            times_s += np.interp(times_s, ends_s, offsets_s)
            return
    times_s[:] = [corrected_s(index) for index in range(len(workers))]


def _table(data: bytes) -> np.ndarray:
    """Return the `_numbers` of each step report."""
    entries = parse_entries(data)
    return np.array(list(filter(None, map(_numbers, entries))), float).reshape(-1, 6)


def _numbers(entry: Mapping[str, Any]) -> tuple[float, ...] | None:
    """Return step, generation, worker, time, loss and whether there is one. None is for other and damaged entries."""
    if entry.get("final") or entry.get("resumed") or entry.get("fingerprint"):
        return None
    loss = entry.get("loss", entry.get(BACKWARD_LOSS_KEY))
    try:
        header = (entry["step"], entry["generation"], entry.get("worker", -1), entry["time_s"])
        return *map(float, header), math.nan if loss is None else float(loss), loss is not None
    except (KeyError, TypeError, ValueError, OverflowError):
        return None


class RankRows:
    """The newest reports of one rank.

    Attributes:
        is_cut: Whether older ones have been dropped, here or in the run directory.
    """

    def __init__(self) -> None:
        self.count = 0
        self.is_cut = False
        self._parts = [np.empty(0, STEP_ROW)]

    def add(self, rows: np.ndarray) -> None:
        self._parts.append(rows)
        self.count += len(rows)
        if self.count > MAX_STEPS + MAX_STEPS // 4:
            self._parts = [self.in_order()[-MAX_STEPS:]]
            self.count = MAX_STEPS
            self.is_cut = True

    def in_order(self) -> np.ndarray:
        """Return the rows, oldest first."""
        self._parts = [rows := np.concatenate(self._parts)]
        # A partitioned node may still write lines for an old generation. The newer generation wins.
        self._parts = [rows.take(np.lexsort((rows["time_s"], rows["generation"])))]
        return self._parts[0]


class StepTotals:
    """The reports of any number of ranks, combined by step.

    Attributes:
        rows: By ascending step: when the last rank reported it, and the totals of the finite losses.
        begun_s: When the first of these steps began.
        is_cut: Whether older steps have been dropped.
    """

    def __init__(self) -> None:
        self.rows = np.empty(0, _TOTALS_ROW)
        self.begun_s = math.inf
        self.is_cut = False

    def add(self, rows: np.ndarray) -> None:
        """Add all reports of a rank, of which there must be some. The last one of a step counts."""
        self.begun_s = min(self.begun_s, float(rows["time_s"].min()))
        if (np.diff(rows["step"]) <= 0).any():
            rows = rows[::-1][np.unique(rows["step"][::-1], return_index=True)[1]]
        places = self._places_for(rows["step"])
        is_finite = np.isfinite(rows["loss"])
        losses = np.where(is_finite, rows["loss"], np.nan)
        totals = self.rows
        totals["end_s"][places] = np.maximum(totals["end_s"][places], rows["time_s"])
        totals["low"][places] = np.fmin(totals["low"][places], losses)
        totals["high"][places] = np.fmax(totals["high"][places], losses)
        totals["sum"][places] += np.where(is_finite, losses, 0.0)
        totals["count"][places] += is_finite
        totals["is_non_finite"][places] |= rows["has_loss"] & ~is_finite
        if len(totals) > MAX_STEPS:
            self.rows = totals[-MAX_STEPS:]
            self.is_cut = True
        if self.is_cut:
            self.begun_s = float(self.rows["end_s"][0])

    def _places_for(self, steps: np.ndarray) -> np.ndarray | slice:
        """Add the rows that `steps` lack, and return where they all are."""
        known = self.rows["step"]
        start = int(np.searchsorted(known, steps[0]))
        if np.array_equal(known[start : start + len(steps)], steps):
            return slice(start, start + len(steps))
        new = steps[~np.isin(steps, known, assume_unique=True)]
        places = np.searchsorted(known, new)
        self.rows = np.insert(self.rows, places, _NO_TOTALS)
        self.rows["step"][places + np.arange(len(new))] = new
        return np.searchsorted(self.rows["step"], steps)
