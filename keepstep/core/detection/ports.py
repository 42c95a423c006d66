"""Compare each RDMA port with the node's other ports, and with the same rail on other nodes.

A rail is the ports that have the same name. An agent warns about every reading above a fixed threshold. Whether
that is unusual in this job, and whether the node or its switch is at fault, shows only across nodes.
"""

from __future__ import annotations

import math
import re
import statistics
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace

from keepstep.core.events import OTHERS, UNKNOWN, SignalSeen
from keepstep.core.policy.health_report import truncate_detail
from keepstep.core.policy.rules import LINK_FAILURES

SOURCE = "infiniband"
STATE, RATE, BUSY, SWITCH = "port_state", "port_rate", "port_busy", "switch_ports"
ERRORS, RETRANSMITS, CONGESTION, XMIT_WAIT = (
    "port_errors",
    "port_retransmits",
    "port_congestion",
    "port_xmit_wait",
)
MIN_RATIO = 10.0  # relative to the median of the other ports
RECENT_S = 60.0  # the ports of a switch do not fail or return in the same reading
STALE_S = 1800.0  # large jobs repeat an unchanged reading only every ten minutes
CACHE_S, FEW_NODES = 10.0, 32  # the median of a larger rail is cached, and includes the port itself
MAX_PORTS = 128  # per node
_COUNTED = (ERRORS, RETRANSMITS, CONGESTION, XMIT_WAIT)
_LINK_FAULTS = (*LINK_FAILURES, ERRORS)
_GUID = re.compile(r"GUID 0x([0-9a-f]{16})")


@dataclass(slots=True)
class _Port:
    """A port's latest values by kind. `cable` is its switch and the switch's port."""

    values: dict[str, float] = field(default_factory=dict)
    cable: tuple[str, str] | None = None
    reported_s: float = -math.inf
    failed_s: float = -math.inf

    def is_reference(self, kind: str, now_s: float) -> bool:
        """Return whether other ports can be judged by this one. An idle port has nothing to count."""
        is_idle = kind != RATE and self.values.get(BUSY) == 0
        return kind in self.values and not is_idle and now_s < self.reported_s + STALE_S


class PortComparison:
    """Revises the signals of the source `infiniband`.

    Attributes:
        locate: Maps a node and a port's id to the switch and its port, if a topology lists them.
    """

    def __init__(self) -> None:
        self.locate: Callable[[str, str], tuple[str, str] | None] = lambda node, port_id: None
        self._nodes: dict[str, dict[str, _Port]] = {}
        self._switches: dict[str, dict[tuple[str, str], _Port]] = {}
        self._used_rails: set[str] = set()
        self._medians: dict[tuple[str, str], tuple[float, float | None]] = {}
        self._reporters: dict[str, str] = {}  # by failing switch, the node on which it is reported

    def revise(self, node: str, signals: Sequence[SignalSeen], now_s: float) -> list[SignalSeen]:
        """Return a node's signals after the comparison, followed by any about its switches."""
        ports = [self._store(node, signal, now_s) for signal in signals]
        revised = [
            signal if port is None else self._revise(node, port, signal, now_s)
            for signal, port in zip(signals, ports, strict=True)
        ]
        return [*revised, *self._switch_signals(node, now_s)] if self._reporters and any(ports) else revised

    def _store(self, node: str, signal: SignalSeen, now_s: float) -> _Port | None:
        if signal.source != SOURCE or signal.value is None or signal.whose == OTHERS:
            return None
        ports = self._nodes.setdefault(node, {})
        if signal.device not in ports:
            if len(ports) >= MAX_PORTS:
                return None
            ports[signal.device] = _Port()
        port = ports[signal.device]
        port.reported_s = now_s
        if signal.kind in _COUNTED and signal.limit is None:  # the counter has stopped at its maximum
            port.values.pop(signal.kind, None)
        elif signal.kind in (RATE, BUSY, *_COUNTED):
            port.values[signal.kind] = signal.value
        if signal.kind == BUSY and signal.value:
            self._used_rails.add(signal.device)
        if signal.kind == STATE and port.cable is None:
            guid = _GUID.search(signal.detail)
            port.cable = self.locate(node, f"{signal.device} {guid[1]}" if guid else signal.device)
            if port.cable:
                self._switches.setdefault(port.cable[0], {})[node, signal.device] = port
        return port

    def _revise(self, node: str, port: _Port, signal: SignalSeen, now_s: float) -> SignalSeen:
        if signal.kind == RATE:
            usual = self._rail_median(port, signal, now_s)
            if usual is not None and port.values[RATE] < usual:
                signal = _noted(signal, f"{usual:g} Gb/s on other nodes", "warn")
        elif signal.kind in _COUNTED and signal.severity != "info":
            signal = self._compare_count(node, port, signal, now_s)
        if signal.severity == "info":
            return signal
        if not signal.whose and BUSY in port.values and signal.device not in self._used_rails:
            signal = replace(_noted(signal, "no traffic has been seen on this rail yet"), whose=UNKNOWN)
        if port.cable is None:
            return signal
        switch, number = port.cable
        signal = _noted(signal, f"cabled to {switch}" + (number and f" port {number}"))
        if signal.kind in _LINK_FAULTS:
            port.failed_s = now_s
            if self._failing_nodes(switch, now_s):
                self._reporters.setdefault(switch, node)
                return _noted(signal, "most ports of that switch fail", "info")
        return signal

    def _compare_count(self, node: str, port: _Port, signal: SignalSeen, now_s: float) -> SignalSeen:
        siblings = [other for other in self._nodes[node].values() if other is not port]
        value, rail = signal.value or 0.0, self._rail_median(port, signal, now_s)
        if signal.kind == ERRORS and rail is not None and value < MIN_RATIO * rail:
            # Cut-through switches forward damaged packets, so another node would fare no better.
            signal = replace(signal, whose=UNKNOWN)
        medians = {
            "the node's other ports": _median(siblings, signal.kind, now_s),
            "this rail of other nodes": rail,
        }
        known = {where: median for where, median in medians.items() if median is not None}
        if not known:  # congestion alone is normal
            return signal if signal.kind in (ERRORS, RETRANSMITS) else replace(signal, severity="info")
        stands_out = value >= MIN_RATIO * min(known.values())
        note = ", ".join(f"{median:g} on {where}" for where, median in known.items())
        return _noted(signal, note, "warn" if stands_out else "info")

    def _rail_median(self, port: _Port, signal: SignalSeen, now_s: float) -> float | None:
        key, few = (signal.device, signal.kind), len(self._nodes) <= FEW_NODES
        if few or key not in self._medians or now_s >= self._medians[key][0] + CACHE_S:
            rail = [ports[signal.device] for ports in self._nodes.values() if signal.device in ports]
            others = [other for other in rail if other is not port or not few]
            self._medians[key] = now_s, _median(others, signal.kind, now_s)
        return self._medians[key][1]

    def _failing_nodes(self, switch: str, now_s: float) -> list[str]:
        """Return the affected nodes if most of the job's ports on a switch fail, on more than one node."""
        ports = self._switches[switch]
        failed = [node for (node, _), port in ports.items() if now_s < port.failed_s + RECENT_S]
        present = sum(now_s < port.reported_s + STALE_S for port in ports.values())
        return sorted(set(failed)) if len(set(failed)) > 1 and 2 * len(failed) > present else []

    def _switch_signals(self, node: str, now_s: float) -> Iterator[SignalSeen]:
        for switch in [switch for switch, reporter in self._reporters.items() if reporter == node]:
            if not (nodes := self._failing_nodes(switch, now_s)):
                del self._reporters[switch]
            detail = f"most of the job's ports on this switch fail, so no node is drained: {', '.join(nodes)}"
            yield SignalSeen(
                node=node,
                source=SOURCE,
                kind=SWITCH,
                severity="warn" if nodes else "info",
                device=switch,
                value=float(len(nodes)),
                detail=truncate_detail(detail) if nodes else "",
            )


def _median(ports: Sequence[_Port], kind: str, now_s: float) -> float | None:
    values = [port.values[kind] for port in ports if port.is_reference(kind, now_s)]
    return statistics.median_low(values) if values else None


def _noted(signal: SignalSeen, note: str, severity: str = "") -> SignalSeen:
    detail = truncate_detail(f"{signal.detail}; {note}" if signal.detail else note)
    return replace(signal, detail=detail, severity=severity or signal.severity)
