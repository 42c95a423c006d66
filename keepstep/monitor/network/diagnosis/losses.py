"""Find the components that lose or damage probes, and tell a fault from a full queue."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

import numpy as np
from scipy import special

from keepstep.core.network.confirmation import Identity, identity
from keepstep.core.network.findings import NetworkFinding, Symptom
from keepstep.monitor.network.diagnosis.evidence import describe
from keepstep.monitor.network.diagnosis.likelihood import THRESHOLD, Background, Fit
from keepstep.monitor.network.diagnosis.routing import Floats, Mask, Routing, is_host_link
from keepstep.monitor.network.diagnosis.table import Measurements

MIN_RATE = 0.003
# A queue can fill between the two probes of a pair. Up to this share of its drop rate may pass for idle loss.
QUEUE_LEAK = 0.25
# If fewer probes than this share seem idle, they may only be the fastest in a queue that drops early (RED).
MIN_IDLE_SHARE = 0.25
# If most losses are not idle, fewer idle ones than this may come from a single burst.
MIN_IDLE_LOST_WHEN_BUSY = 6
# Whole pairs are lost in an outage, as at a full queue. It needs this rate, and almost no queued probes.
MIN_OUTAGE_RATE = 0.05
MAX_QUEUED_PER_LOST = 0.05
# Fewer queued probes than this are the noise of an idle network.
MIN_QUEUED = 4
# A window refutes a finding if it is this much more likely (in nats) with a healthy component.
REFUTING_SCORE = 2.0
BACKGROUND = Background(lowest=5e-5, highest=5e-3)


class Counts(NamedTuple):
    """Probes by row, in one or several windows.

    Attributes:
        idle_trials: Probes whose partner is known to have met no queue. `idle_lost` of them were lost.
        untimed: Probes that arrived without a usable delay, so that they may or may not have queued.
    """

    sent: Floats
    lost: Floats
    corrupt: Floats
    idle_trials: Floats
    idle_lost: Floats
    untimed: Floats

    @classmethod
    def of(cls, found: Measurements, standing: Mask) -> Counts:
        """Return a window's counts. No trial is idle on a flow that may cross a `standing` queue."""
        untimed = np.isnan(found.min_ns)
        idle = ~standing & ~untimed
        idle_lost = np.maximum(found.idle_lost - found.corrupt, 0)
        arrived = found.sent - found.lost - found.corrupt
        return cls(
            found.sent,
            found.lost,
            found.corrupt,
            found.idle_trials * idle,
            idle_lost * idle,
            arrived * untimed,
        )


class Losses:
    """Three fits over the same flows: damaged probes, probes lost without a queue, and all lost probes."""

    def __init__(self, routing: Routing, counts: Counts, background: Background) -> None:
        self._routing, self._counts = routing, counts
        self._damaged = Fit(routing, counts.sent - counts.lost, counts.corrupt, BACKGROUND)
        self._idle = Fit(routing, counts.idle_trials, counts.idle_lost, background)
        self._faulty = [column for column in self._idle.scores if self._exceeds_queue_leak(column)]
        self._all = Fit(routing, counts.sent, counts.lost, background, known=self._faulty)

    def next_background(self, background: Background) -> Background:
        """Return the background for the next window, in which earlier windows count half as much."""
        trials, failures = self._idle.unexplained()
        trials, failures = trials + background.trials / 2, failures + background.failures / 2
        return Background(background.lowest, background.highest, trials, failures)

    def findings(self, delivered: Floats, added_s: Callable[[int], float]) -> list[NetworkFinding]:
        """Return the faults and the queues that drop probes, the strongest first.

        Args:
            delivered: By row, 1 if the flow has ever worked.
            added_s: Returns the queueing delay at a component.
        """
        suspects: list[tuple[Fit, int, Symptom]] = [(self._idle, column, "loss") for column in self._faulty]
        suspects += [(self._damaged, column, "corruption") for column in self._damaged.scores]
        for column in self._all.scores:
            if column not in self._faulty and (symptom := self._classify(column, delivered)):
                suspects.append((self._all, column, symptom))
        sent, missing = self._counts.sent, self._counts.lost + self._counts.corrupt
        findings = []
        for fit, column, symptom in suspects:
            if fit.rate(column) >= MIN_RATE:
                value = added_s(column) if symptom == "congestion" else fit.rate(column)
                findings.append(
                    describe(self._routing, fit, column, symptom, value, sent=sent, missing=missing)
                )
        return sorted(findings, key=lambda finding: -finding.score)

    def undecided(self, confirmed: Iterable[NetworkFinding]) -> set[Identity]:
        """Return the faults that these probes are too few to refute."""
        undecided = set()
        for finding in confirmed:
            if finding.symptom in ("loss", "corruption"):
                fit = self._idle if finding.symptom == "loss" else self._damaged
                column = self._routing.columns.get(finding.component)
                if column is None or fit.support(column, finding.value) > -REFUTING_SCORE:
                    undecided.add(identity(finding))
        return undecided

    def _sums(self, column: int) -> list[float]:
        rows = self._routing.rows(column)
        return [float(values[rows].sum()) for values in self._counts]

    def _exceeds_queue_leak(self, column: int) -> bool:
        """Return whether too many idle trials failed even if a queue dropped all the other lost probes."""
        sent, lost, corrupt, trials, failures, _ = self._sums(column)
        if trials < MIN_IDLE_SHARE * (sent - lost - corrupt):
            return False
        if failures < min(MIN_IDLE_LOST_WHEN_BUSY, lost / 2):
            return False
        expected = QUEUE_LEAK * (lost - failures) / sent * trials
        if expected <= 0:
            return True
        return failures > expected and float(special.kl_div(failures, expected)) >= THRESHOLD

    def _classify(self, column: int, delivered: Floats) -> Symptom | None:
        """Name the cause of losses that the idle trials do not show, or return None if it is unclear."""
        sent, lost, corrupt, idle_trials, idle_lost, untimed = self._sums(column)
        arrived = sent - lost - corrupt
        queued = arrived - idle_trials  # every probe that does not queue makes its partner an idle trial
        if untimed > arrived / 2 or 2 * idle_lost >= lost:
            return None
        if queued >= MIN_QUEUED and idle_trials < MIN_IDLE_SHARE * arrived:
            return "congestion"
        if queued <= min(MAX_QUEUED_PER_LOST * lost, arrived / 2):
            if self._all.rate(column) < MIN_OUTAGE_RATE:
                return None
            # Flows that have never worked point to a firewall, which is no reason to drain a host.
            rows = self._routing.rows(column)
            blocked = self._counts.lost[rows] @ (1 - delivered[rows]) > lost / 2
            return None if blocked and is_host_link(self._routing.components[column]) else "loss"
        also_when_idle = idle_lost >= MIN_IDLE_LOST_WHEN_BUSY and 2 * idle_lost / idle_trials >= lost / sent
        return None if also_when_idle or queued < MIN_QUEUED else "congestion"
