"""Turn each window's flows into arrays, and keep what is known about every flow between windows."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np

from keepstep.core.network.findings import Path
from keepstep.monitor.network.diagnosis.flows import FlowWindow
from keepstep.monitor.network.diagnosis.routing import Floats, FlowKey, Indices, Routing

# A flow is forgotten when it has not been measured for one to two times this many windows.
FORGET_WINDOWS = 64


@dataclass(frozen=True, slots=True)
class Measurements:
    """The fields of `FlowWindow`, by row. A flow that was not measured has no probes and NaN delays."""

    sent: Floats
    lost: Floats
    corrupt: Floats
    idle_trials: Floats
    idle_lost: Floats
    min_ns: Floats
    p50_ns: Floats
    p90_ns: Floats
    bound_ns: Floats
    kernel_timestamps: Floats


class FlowTable:
    """Gives each flow a row.

    Attributes:
        baseline_ns: The usual minimum delay on the flow's current path, or NaN.
        delivered: 1 if a probe of the flow has ever arrived, on any path.
        totals: `counters` rows of counts that the caller accumulates. They restart when the path changes.
    """

    def __init__(self, counters: int) -> None:
        self._rows: dict[FlowKey, int] = {}
        self._paths: list[Path] = []
        self._window = 0
        self._last_seen: Floats = np.zeros(0)
        self.routing = Routing([], [])
        self.baseline_ns: Floats = np.zeros(0)
        self.delivered: Floats = np.zeros(0)
        self.totals: Floats = np.zeros((counters, 0))

    def load(self, flows: Iterable[FlowWindow]) -> Measurements:
        """Return a window's measurements, after updating `routing` for new flows and changed paths."""
        self._window += 1
        forgot = self._window % FORGET_WINDOWS == 0 and self._forget()
        rows, values, changed = [], [], []
        for flow in flows:
            key, path = flow[:3], flow.path
            row = self._rows.get(key)
            if not path:
                # A black hole cannot be traced. A flow that delivers nothing has not found another way.
                if row is None or flow.lost < flow.sent:
                    continue
            elif row is None:
                row = self._rows[key] = len(self._paths)
                self._paths.append(path)
                changed.append(row)
            elif path != self._paths[row]:
                self._paths[row] = path
                changed.append(row)
            rows.append(row)
            values.append(flow[4:])
        if changed or forgot:
            self._reroute(np.array(changed, np.intp))
        self._last_seen[rows] = self._window

        columns = np.zeros((len(FlowWindow._fields) - 4, len(self._paths)))
        columns[5:8] = np.nan
        if rows:
            columns[:, rows] = np.array(values, dtype=float).T
        return _consistent(Measurements(*columns))

    def _reroute(self, changed: Indices) -> None:
        added = len(self._paths) - len(self._last_seen)
        self._last_seen = np.append(self._last_seen, np.zeros(added))
        self.baseline_ns = np.append(self.baseline_ns, np.zeros(added))
        self.delivered = np.append(self.delivered, np.zeros(added))
        self.totals = np.pad(self.totals, ((0, 0), (0, added)))
        self.baseline_ns[changed] = np.nan
        self.totals[:, changed] = 0
        self.routing = Routing(list(self._rows), self._paths)

    def _forget(self) -> bool:
        kept = np.flatnonzero(self._last_seen > self._window - FORGET_WINDOWS)
        if len(kept) == len(self._paths):
            return False
        keys = list(self._rows)
        self._rows = {keys[old]: new for new, old in enumerate(kept)}
        self._paths = [self._paths[old] for old in kept]
        self._last_seen = self._last_seen[kept]
        self.baseline_ns = self.baseline_ns[kept]
        self.delivered = self.delivered[kept]
        self.totals = self.totals[:, kept]
        return True


def _consistent(found: Measurements) -> Measurements:
    """Clip the counts, which come from two hosts, so that no part exceeds its whole."""
    np.maximum(found.sent, 0, out=found.sent)
    np.clip(found.lost, 0, found.sent, out=found.lost)
    np.clip(found.corrupt, 0, found.sent - found.lost, out=found.corrupt)
    np.clip(found.idle_trials, 0, found.sent, out=found.idle_trials)
    np.clip(
        found.idle_lost, 0, np.minimum(found.idle_trials, found.lost + found.corrupt), out=found.idle_lost
    )
    return found
