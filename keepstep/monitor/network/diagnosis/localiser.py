"""Name the links and switches that lose, damage or delay probes."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from keepstep.core.network.confirmation import FindingTracker, Identity, identity
from keepstep.core.network.findings import NetworkFinding
from keepstep.monitor.network.diagnosis.delays import Delays
from keepstep.monitor.network.diagnosis.flows import FlowWindow
from keepstep.monitor.network.diagnosis.losses import BACKGROUND, Counts, Losses
from keepstep.monitor.network.diagnosis.table import FlowTable

# Faults that are too weak for one window are sought in blocks of this many. Blocks do not overlap.
BLOCK_WINDOWS = 5


class Localiser:
    """Analyses one window after another, and learns the background loss and the baseline delays from them."""

    def __init__(self) -> None:
        self._table = FlowTable(counters=len(Counts._fields))
        self._background = BACKGROUND
        self._windows = 0
        self._by_window = FindingTracker()
        self._by_block = FindingTracker()

    @property
    def confirmed(self) -> list[NetworkFinding]:
        """What two consecutive windows or blocks have found, and has not cleared since."""
        return _merge([*self._by_window.confirmed, *self._by_block.confirmed])

    @property
    def unconfirmed(self) -> list[NetworkFinding]:
        """What only the last window has found. Do not act on it."""
        confirmed = {identity(finding) for finding in self.confirmed}
        return [finding for finding in self._by_window.unconfirmed if identity(finding) not in confirmed]

    def update(self, flows: Iterable[FlowWindow]) -> list[NetworkFinding]:
        """Analyse a window and return the confirmed findings. Call it for empty windows too."""
        table = self._table
        found = table.load(flows)
        table.delivered[found.lost < found.sent] = 1
        delays = Delays(table.routing, found, table.baseline_ns)
        table.baseline_ns = delays.next_baseline_ns()
        counts = Counts.of(found, delays.standing)
        losses = Losses(table.routing, counts, self._background)
        self._background = losses.next_background(self._background)

        dropping = losses.findings(table.delivered, delays.added_s)
        full = {finding.component for finding in dropping if finding.symptom == "congestion"}
        # A full queue delays all probes about equally, and only its drops tell it from a longer path.
        slow = [f for f in delays.findings() if f.symptom == "congestion" or f.component not in full]
        self._by_window.update([*slow, *dropping], losses.undecided(self._by_window.confirmed))
        self._accumulate(counts, dropping)
        return self.confirmed

    def _accumulate(self, counts: Counts, findings: list[NetworkFinding]) -> None:
        """Add a window to the block, and analyse the block when it is complete."""
        table = self._table
        # A fault that one window can see is left out, or two short bursts would confirm it across blocks.
        kept = np.ones(len(counts.sent))
        for finding in findings:
            if finding.symptom != "congestion":
                kept[table.routing.rows(table.routing.columns[finding.component])] = 0
        table.totals += np.array(counts) * kept
        self._windows += 1
        if self._windows % BLOCK_WINDOWS == 0:
            losses = Losses(table.routing, Counts(*table.totals), BACKGROUND)
            found = losses.findings(table.delivered, lambda _: 0.0)
            self._by_block.update(finding for finding in found if finding.symptom != "congestion")
            table.totals = np.zeros_like(table.totals)


def _merge(findings: list[NetworkFinding]) -> list[NetworkFinding]:
    """Keep the first finding of each identity, and list faults first, then the strongest."""
    merged: dict[Identity, NetworkFinding] = {}
    for finding in findings:
        merged.setdefault(identity(finding), finding)
    return sorted(merged.values(), key=lambda finding: (not identity(finding)[1], -finding.score))
