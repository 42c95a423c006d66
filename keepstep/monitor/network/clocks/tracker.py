"""Follows the clocks of a fleet from window to window while hosts join, leave, restart and step."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from keepstep.core.network.clocks import ClockEstimate
from keepstep.monitor.network.clocks.fit import Envelope, Lines, PairFits, can_fit, fit_pairs
from keepstep.monitor.network.clocks.queueing import PairHistory, choose_offsets
from keepstep.monitor.network.clocks.solution import solve_clocks
from keepstep.monitor.network.clocks.solver import Graph
from keepstep.monitor.network.messages import Report

# Windows for which an estimate, and the choice of the reference, outlast the last measurement.
HOLD_WINDOWS = 2
# Windows after which a silent host or pair is forgotten.
FORGET_WINDOWS = 30
# The allowance in the drift bound for the change of a clock's rate after the measurement.
WANDER_PPB = 1_000.0

Pair = tuple[str, str]


class ClockTracker:
    """Estimates each host's clock relative to one reference host.

    Args:
        reference: The preferred reference. While it has no working peer, another host takes its place.
    """

    def __init__(self, reference: str | None = None) -> None:
        self._preferred = self._reference = reference
        self._updates = 0
        self._reference_missed = 0
        # Each value starts with the number of the update that wrote it.
        self._epochs: dict[str, tuple[int, tuple[int, int]]] = {}
        self._estimates: dict[str, tuple[int, ClockEstimate]] = {}
        self._histories: dict[tuple[Pair, int, int], tuple[int, PairHistory]] = {}

    @property
    def reference(self) -> str | None:
        """The host that `estimates` refer to. None until one is known."""
        return self._reference

    def estimates(self) -> Mapping[str, ClockEstimate]:
        """Return the estimates of the hosts that recent probes connect to the reference, and its own."""
        return {host: estimate for host, (_, estimate) in self._estimates.items()}

    def update(self, reports: Mapping[str, Report]) -> None:
        """Process the reports of one window. Call it for every window, even without reports."""
        self._updates += 1
        usable = {host: report for host, report in reports.items() if self._check_continuity(host, report)}
        if envelopes := _pair_envelopes(usable):
            self._measure(envelopes, usable)
        oldest = self._updates - FORGET_WINDOWS
        self._epochs = {host: entry for host, entry in self._epochs.items() if entry[0] >= oldest}
        self._histories = {key: entry for key, entry in self._histories.items() if entry[0] >= oldest}
        oldest = self._updates - HOLD_WINDOWS
        self._estimates = {host: entry for host, entry in self._estimates.items() if entry[0] >= oldest}

    def _check_continuity(self, host: str, report: Report) -> bool:
        """Drop the estimates that a step or restart invalidates. Return whether the report is usable."""
        incarnation = report.endpoint.incarnation
        _, (last_incarnation, last_steps) = self._epochs.get(host, (0, (incarnation, 0)))
        self._epochs[host] = (self._updates, (incarnation, report.clock_steps))
        restarted = incarnation != last_incarnation
        # A new step may be later than the reported window, whose offset is then already obsolete.
        stepped = report.stepped or report.clock_steps != (0 if restarted else last_steps)
        if stepped or restarted:
            self._estimates.pop(host, None)
            if host == self._reference:
                self._estimates.clear()
        return not stepped and report.window is not None

    def _measure(
        self, envelopes: Mapping[Pair, tuple[Envelope, Envelope]], reports: Mapping[str, Report]
    ) -> None:
        pairs = list(envelopes)
        hosts = sorted({host for pair in pairs for host in pair})
        numbers = {host: number for number, host in enumerate(hosts)}
        first, second = np.array([(numbers[first], numbers[second]) for first, second in pairs]).T
        graph = Graph(len(hosts), first, second)
        fits = fit_pairs(list(envelopes.values()))
        histories = [self._history(pair, reports) for pair in pairs]
        offsets = choose_offsets(fits, self._predict(pairs, fits), histories)
        self._choose_reference(hosts, graph)
        if self._reference not in numbers:
            return
        for number, estimate in solve_clocks(graph, numbers[self._reference], fits, offsets).items():
            host = hosts[number]
            if host != self._reference:
                estimate = _refine_drift(
                    estimate, self._estimates[host][1] if host in self._estimates else None
                )
            self._estimates[host] = (self._updates, estimate)

    def _history(self, pair: Pair, reports: Mapping[str, Report]) -> PairHistory:
        # A restarted prober has other ports, and therefore other paths.
        key = (pair, reports[pair[0]].endpoint.incarnation, reports[pair[1]].endpoint.incarnation)
        history = self._histories[key][1] if key in self._histories else PairHistory()
        self._histories[key] = (self._updates, history)
        return history

    def _predict(self, pairs: Sequence[Pair], fits: PairFits) -> Lines:
        estimates = self.estimates()
        value, slope = np.full((2, len(pairs)), np.nan)
        for index, (first_host, second_host) in enumerate(pairs):
            first, second = estimates.get(first_host), estimates.get(second_host)
            if first is not None and second is not None:
                at_ns = first.to_reference(fits.centre_ns[index])
                value[index] = second.offset_at(at_ns) - first.offset_at(at_ns) - fits.base_ns[index]
                slope[index] = (second.drift_ppb - first.drift_ppb) / (1e9 + first.drift_ppb)
        return Lines(value, slope)

    def _choose_reference(self, hosts: Sequence[str], graph: Graph) -> None:
        self._reference_missed = 0 if self._reference in hosts else self._reference_missed + 1
        chosen = self._reference
        if self._preferred in hosts:
            chosen = self._preferred
        elif chosen is None or self._reference_missed > HOLD_WINDOWS:
            components = graph.components()
            chosen = hosts[int(np.argmax(components == np.argmax(np.bincount(components))))]
        if chosen != self._reference:
            self._reference, self._reference_missed = chosen, 0
            self._estimates.clear()


def _pair_envelopes(reports: Mapping[str, Report]) -> dict[Pair, tuple[Envelope, Envelope]]:
    """Return the (forward, reverse) envelopes of the pairs that exchanged probes in the prevailing window."""
    windows = Counter((report.collector, report.window) for report in reports.values())
    prevailing = max(windows, key=lambda window: (windows[window], window), default=None)
    envelopes = {
        (inbound.peer, host): inbound.envelope
        for host, report in reports.items()
        if (report.collector, report.window) == prevailing
        for inbound in report.inbound
        if inbound.peer in reports and inbound.incarnation == reports[inbound.peer].endpoint.incarnation
    }
    return {
        (first, second): (forward, reverse)
        for (first, second), forward in sorted(envelopes.items())
        if first < second and can_fit(forward, reverse := envelopes.get((second, first), ()))
    }


def _refine_drift(estimate: ClockEstimate, previous: ClockEstimate | None) -> ClockEstimate:
    """Take the median of this window's drift, the previous drift and the slope between the two offsets.

    A window in which few probes escape the queues gives a poor drift, although its offset is usually good.
    """
    drift_ppb, change_ppb = estimate.drift_ppb, 0.0
    if previous is not None and estimate.at_ns > previous.at_ns:
        between_ppb = (estimate.offset_ns - previous.offset_ns) / (estimate.at_ns - previous.at_ns) * 1e9
        change_ppb = abs(between_ppb - drift_ppb)
        drift_ppb = sorted((drift_ppb, previous.drift_ppb, between_ppb))[1]
    return replace(
        estimate, drift_ppb=drift_ppb, drift_bound_ppb=estimate.drift_bound_ppb + change_ppb + WANDER_PPB
    )
