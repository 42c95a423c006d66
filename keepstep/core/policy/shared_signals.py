"""Recognize a signal that most nodes report at once. Its cause is not a node, so moving ranks would not help."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from dataclasses import dataclass, field

from keepstep.core.events import SignalSeen

PORT_SOURCE = "infiniband"  # a port has the same name on every node of its rail
RECENT_S = 90.0  # three polls of the slowest source
# A faulty node keeps reporting after its ranks have left. From then on, that says nothing about other nodes.
HANDLED_AFTER_S = 300.0
MAX_SYMPTOMS = 1000
Symptom = tuple[str, str, str]  # rule, source, and the rail or the kind of signal


def symptom_of(rule: str, signal: SignalSeen) -> Symptom:
    """Return what two nodes' signals must have in common to count as the same."""
    if signal.source == PORT_SOURCE and signal.device:
        return rule, signal.source, f"problem on rail {signal.device}"
    detail = signal.device if signal.kind == "condition" else signal.code
    return rule, signal.source, signal.kind if detail is None else f"{signal.kind} {detail}"


@dataclass(slots=True)
class SharedSignals:
    """The nodes that have recently reported each symptom.

    Attributes:
        handled_s: By node, when the policy first acted on each symptom. Ending a node's drain removes its entry.
    """

    handled_s: dict[str, dict[Symptom, float]] = field(default_factory=dict)
    # The times of each node's first and last report, least recent node first.
    _reports_s: dict[Symptom, OrderedDict[str, tuple[float, float]]] = field(default_factory=dict)

    def report(self, symptom: Symptom, node: str, now_s: float) -> None:
        nodes = self._reports_s[symptom] = self._reports_s.pop(symptom, OrderedDict())
        if len(self._reports_s) > MAX_SYMPTOMS:
            del self._reports_s[next(iter(self._reports_s))]
        while nodes and next(iter(nodes.values()))[1] < now_s - RECENT_S:
            nodes.popitem(last=False)
        first_s, _ = nodes.pop(node, (now_s, now_s))
        if now_s < self.handled_s.get(node, {}).get(symptom, now_s) + HANDLED_AFTER_S:
            nodes[node] = (first_s, now_s)

    def mark_handled(self, symptom: Symptom, node: str, at_s: float) -> None:
        self.handled_s.setdefault(node, {}).setdefault(symptom, at_s)

    def forget_handled(self, node: str) -> None:
        self.handled_s.pop(node, None)

    def nodes(self, symptom: Symptom) -> Mapping[str, tuple[float, float]]:
        """Return the nodes that report the symptom, with the times of their first and last report."""
        return self._reports_s.get(symptom, {})

    def is_shared(self, symptom: Symptom, job_nodes: int) -> bool:
        """Return whether most nodes report the symptom. Two of three may be a coincidence."""
        count = len(self.nodes(symptom))
        return count > job_nodes / 2 and (count > 2 or count == job_nodes == 2)
