"""Answers plans with reports, and withholds the counts that the two ends of a flow may not agree on. No I/O."""

from __future__ import annotations

from collections.abc import Callable

from keepstep.monitor.network.messages import REPORT_LAG, Outbound, ProbePlan, ProberEndpoint, Report
from keepstep.monitor.network.probing.receiver import ProbeReceiver
from keepstep.monitor.network.probing.sender import Sender, Window
from keepstep.monitor.network.probing.steps import StepDetector

# In windows: the time from a window's last probe to its report. It is about 1 when plans are punctual. If it
# is shorter, this host's plans were late, and peers may have reported before its last probes arrived.
MIN_QUIET = 0.5
_MAX_COLLECTORS = 16

Hops = Callable[[str], tuple[tuple[str, ...] | None, ...]]


class Windows:
    """The windows that this host has started and not yet reported."""

    def __init__(
        self,
        endpoint: ProberEndpoint,
        sender: Sender,
        receiver: ProbeReceiver,
        steps: StepDetector,
        hops: Hops,
    ) -> None:
        self._endpoint, self._sender, self._receiver = endpoint, sender, receiver
        self._steps, self._hops = steps, hops
        self._open: list[Window] = []
        self._newest: dict[int, int] = {}  # by collector

    def is_new(self, plan: ProbePlan) -> bool:
        """Return False for a plan that was repeated or overtaken."""
        return plan.window > self._newest.get(plan.collector, -1)

    def advance(self, plan: ProbePlan, now_s: float) -> Report:
        """Start the window of a new plan, and report an earlier one. All datagrams must have been read."""
        if not self.is_new(plan):
            return Report(endpoint=self._endpoint, collector=plan.collector)
        self._newest.pop(plan.collector, None)
        self._newest[plan.collector] = plan.window
        if len(self._newest) > _MAX_COLLECTORS:
            del self._newest[next(iter(self._newest))]
        if self._open:
            self._forget_peers_ahead(self._open[-1])
        due = plan.window - REPORT_LAG
        kept = [window for window in self._open if window.plan.collector == plan.collector]
        report = Report(endpoint=self._endpoint, collector=plan.collector)
        for window in kept:
            if window.plan.window == due and now_s - window.last_sent_s >= window.plan.window_s * MIN_QUIET:
                report = self._report(window, plan)
        self._receiver.close(plan.collector, due)
        self._receiver.enrol(plan)
        self._open = [window for window in kept if window.plan.window > due]
        self._open.append(self._sender.start(plan, now_s))
        return report

    def _forget_peers_ahead(self, window: Window) -> None:
        """Drop the counts for peers that reported the window before this host stopped sending in it."""
        for peer in window.plan.peers:
            if self._receiver.has_closed(peer, window.plan):
                del window.sent[peer]

    def _report(self, window: Window, newest: ProbePlan) -> Report:
        plan = window.plan
        since_s = min(window.started_s, self._receiver.first_arrival_s(plan))
        return Report(
            endpoint=self._endpoint,
            collector=plan.collector,
            window=plan.window,
            outbound=tuple(
                Outbound(
                    peer=peer.host, incarnation=peer.incarnation, sent=tuple(sent), hops=self._hops(peer.host)
                )
                for peer, sent in window.sent.items()
            ),
            inbound=self._receiver.take(plan, newest.drift_ppb),
            stepped=self._steps.stepped_s >= since_s,
            # Dropped probes leave no record, and may be from a peer that started the window earlier.
            overflowed=self._receiver.dropped_s >= since_s - plan.window_s / 2,
        )
