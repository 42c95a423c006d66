"""Compare delays with their baselines, and find the components that add delay or hold a queue."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from keepstep.core.network.findings import FabricLink, NetworkFinding, Symptom
from keepstep.monitor.network.diagnosis.evidence import describe
from keepstep.monitor.network.diagnosis.likelihood import Background, Fit
from keepstep.monitor.network.diagnosis.routing import Floats, Mask, Routing
from keepstep.monitor.network.diagnosis.table import Measurements

# A flow is slow if its minimum rose by RISE_NS plus a quarter of its baseline, or its median probe waited
# QUEUE_NS. Neither responds to the few late probes of a loaded host.
RISE_NS = 25_000.0
QUEUE_NS = 100_000.0
# A path with a larger minimum delay is assumed to hold a queue, even if it has never been faster.
MAX_IDLE_DELAY_NS = 500_000.0
MIN_SLOW_SHARE = 0.5
_SLOW_BY_CHANCE = Background(lowest=0.01, highest=0.1)


class Delays:
    """One window's delays.

    Attributes:
        standing: Flows that may cross a queue that never emptied. Their fastest probes only seem not to have
            queued.
    """

    def __init__(self, routing: Routing, found: Measurements, baseline_ns: Floats) -> None:
        self._routing, self._found = routing, found
        self._baseline_ns = np.where(np.isnan(baseline_ns), found.min_ns, baseline_ns)
        self._raw_ns = found.min_ns - self._baseline_ns
        pair_ns = routing.pair_minimum(found.min_ns)
        pair_rise_ns = pair_ns - routing.pair_minimum(self._baseline_ns + 0 * found.min_ns)

        # A clock error adds to one direction what it takes from the other, so that part does not count.
        opposite_ns = pair_rise_ns[routing.reverse]
        opposite_ns = np.where(np.isnan(opposite_ns), -np.sign(self._raw_ns) * found.bound_ns, opposite_ns)
        rose_ns = np.maximum(self._raw_ns + np.minimum(opposite_ns, 0), 0)
        fell_ns = np.minimum(self._raw_ns + np.maximum(opposite_ns, 0), 0)
        self._change_ns = rose_ns + fell_ns
        self._waited_ns = found.p50_ns - found.min_ns
        self._rose = rose_ns > RISE_NS + np.abs(self._baseline_ns) / 4

        # A queue that is older than the baseline shows only in comparison with other pairs.
        measured_ns = pair_ns[~np.isnan(pair_ns)]
        usual_ns = max(float(np.quantile(measured_ns, 0.25)), 0.0) if len(measured_ns) else 0.0
        limit_ns = min(3 * usual_ns + RISE_NS, MAX_IDLE_DELAY_NS)
        self.standing: Mask = ((pair_ns > limit_ns) | (pair_rise_ns > RISE_NS))[routing.pair]

    def next_baseline_ns(self) -> Floats:
        """Return the baselines: they follow a fall quickly, noise slowly, and a lasting rise within an hour."""
        dropping = self._routing.pair_minimum(-self._found.lost)[self._routing.pair] < 0
        absorbed = np.where(dropping, 0.0, 0.001)  # a full queue must never become normal
        step_ns = np.where(self._rose, absorbed, 0.05) * self._raw_ns + np.minimum(self._change_ns, 0) / 2
        baseline_ns: Floats = self._baseline_ns + np.nan_to_num(step_ns)
        return baseline_ns

    def added_s(self, column: int) -> float:
        """Return the 90th percentile of the delay above the baseline, for the median flow of a component."""
        added_ns = self._found.p90_ns - self._found.min_ns + np.maximum(self._change_ns, 0)
        return _median(added_ns[self._routing.rows(column)]) / 1e9

    def findings(self) -> list[NetworkFinding]:
        """Return the components on which most flows are slow."""
        found, routing = self._found, self._routing
        usable = ~np.isnan(self._waited_ns) & (found.kernel_timestamps > 0)
        slow = usable & (self._rose | (self._waited_ns > QUEUE_NS))
        fit = Fit(routing, usable.astype(float), slow.astype(float), _SLOW_BY_CHANCE)
        findings = []
        for column in fit.scores:
            if fit.rate(column) < MIN_SLOW_SHARE:
                continue
            rows = routing.rows(column)
            rows = rows[slow[rows]]
            rise_ns, waited_ns = max(_median(self._change_ns[rows]), 0.0), _median(self._waited_ns[rows])
            symptom: Symptom = "congestion" if waited_ns > RISE_NS else "delay"
            added_ns = rise_ns + waited_ns if symptom == "congestion" else rise_ns
            missing = found.lost + found.corrupt
            finding = describe(
                routing, fit, column, symptom, added_ns / 1e9, sent=found.sent, missing=missing
            )
            if waited_ns <= QUEUE_NS and rise_ns < _median(found.bound_ns[rows]):
                finding = self._in_either_direction(finding)
            findings.append(finding)
        return findings

    def _in_either_direction(self, finding: NetworkFinding) -> NetworkFinding:
        """Add the opposite link: the direction of a rise within the clock error is not certain."""
        link = finding.component
        if not isinstance(link, FabricLink):
            return finding
        opposite = [
            other
            for other in self._routing.components
            if isinstance(other, FabricLink) and (other.source, other.target) == (link.target, link.source)
        ]
        return replace(finding, alternatives=tuple(dict.fromkeys([*finding.alternatives, *opposite])))


def _median(values: Floats) -> float:
    values = values[~np.isnan(values)]
    return float(np.median(values)) if len(values) else 0.0
