"""Keep the path of every flow up to date from the probers' traces and an optional topology file."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

from keepstep.core.network.findings import FabricLink, Path
from keepstep.inputs.messages import shortened
from keepstep.monitor.network.messages import FLOWS_PER_PAIR, REPORT_LAG, Report
from keepstep.monitor.network.paths.graph import Topology
from keepstep.monitor.network.paths.inference import Evidence, infer
from keepstep.monitor.network.paths.layout import NetworkLayout

# The traces of a host that has stopped reporting are forgotten after this many windows.
RETENTION_WINDOWS = 30

_Traces = tuple[tuple[str, ...] | None, ...]
_UNKNOWN = (None,) * FLOWS_PER_PAIR


@dataclass(slots=True)
class _Pair:
    traces: _Traces = _UNKNOWN  # as last reported
    known: _Traces = _UNKNOWN  # each flow's last trace that was not None
    usable_from: tuple[int, ...] = (0,) * FLOWS_PER_PAIR  # by flow, the first window after a route change
    paths: tuple[Path | None, ...] | None = None  # cached


class PathResolver:
    """Answers which links each flow crossed in the latest window. Unchanged traces cost one comparison.

    Attributes:
        needs_tracing: False if the topology file lists every switch and leaves each probed pair one route.
    """

    def __init__(self, topology: Topology | None = None) -> None:
        self._topology = topology
        self._evidence = Evidence()
        self._layout = NetworkLayout(topology)
        self._pairs: dict[str, dict[str, _Pair]] = {}
        self._reported_in: dict[str, int] = {}
        self._window = 0
        self._changed = False
        self._abandoned: set[str] = set()  # addresses that a flow has stopped crossing in this window
        self.needs_tracing = self._is_tracing_needed()

    def update(self, reports: Mapping[str, Report]) -> None:
        """Take in one window's reports, by host."""
        self._window += 1
        self._changed, self._abandoned = False, set()
        for host, report in reports.items():
            self._reported_in[host] = self._window
            self._pairs.setdefault(host, {})
            if report.window is not None:
                self._update_host(host, {outbound.peer: outbound.hops for outbound in report.outbound})
        for host, window in list(self._reported_in.items()):
            if self._window - window >= RETENTION_WINDOWS:
                self._update_host(host, {})
                del self._pairs[host], self._reported_in[host]
        declared = self._topology.addresses if self._topology else {}
        renamed = self._changed and self._layout.update(infer(self._evidence, declared))
        traced, self.needs_tracing = self.needs_tracing, self._is_tracing_needed()
        for pairs in self._pairs.values():
            for pair in pairs.values():
                if renamed or traced != self.needs_tracing or self._window in pair.usable_from:
                    pair.paths = None

    def path(self, source: str, target: str, flow: int) -> Path | None:
        """Return a flow's path, or None if it is unknown or has just changed."""
        return self.paths(source, target)[flow]

    def paths(self, source: str, target: str) -> tuple[Path | None, ...]:
        """Return the paths of all flows from `source` to `target`."""
        pair = self._pairs.get(source, {}).get(target) or _Pair()
        if pair.paths is None:
            if pair.known == _UNKNOWN or not self.needs_tracing:
                pair.paths = (self._layout.declared_path(source, target),) * FLOWS_PER_PAIR
            else:
                found = {
                    hops: None if hops is None else self._layout.traced_path(source, target, hops)
                    for hops in set(pair.traces)
                }
                pair.paths = tuple(
                    found[hops] if self._window >= window else None
                    for hops, window in zip(pair.traces, pair.usable_from, strict=True)
                )
        return pair.paths

    def links(self) -> set[FabricLink]:
        """Return the links on all known paths."""
        # Paths share their Link objects, and hashing each occurrence would be several times slower.
        by_identity = {
            id(link): link
            for source, pairs in self._pairs.items()
            for target in pairs
            for path in self.paths(source, target)
            for link in path or ()
        }
        return set(by_identity.values())

    def retrace(self, host: str) -> tuple[str, ...]:
        """Return the peers to which `host` has a flow through a router that another flow has just left."""
        if not self._abandoned:
            return ()
        return tuple(
            peer
            for peer, pair in self._pairs.get(host, {}).items()
            if any(hops and not self._abandoned.isdisjoint(hops) for hops in pair.traces)
        )

    def warnings(self) -> tuple[str, ...]:
        """Return the current disagreements between the topology file and the fleet."""
        topology = self._topology
        if topology is None:
            return ()
        warnings = []
        missing = {host for host in self._pairs if not topology.leaves(host)}
        if missing:
            names = ", ".join(map(shortened, sorted(missing)[:5]))
            more = f" and {len(missing) - 5} more" if len(missing) > 5 else ""
            warnings.append(
                f"{topology.name} does not list {names}{more}: only traced paths are used for them"
            )
        unconnected = [
            (source, target)
            for source in self._pairs.keys() - missing
            for target in self._pairs[source]
            if topology.route(source, target) is None and topology.leaves(target)
        ]
        if unconnected:
            ends = " and ".join(map(shortened, min(unconnected)))
            warnings.append(f"{topology.name} has no route between {ends}: connect their switches")
        return tuple(warnings)

    def _is_tracing_needed(self) -> bool:
        topology = self._topology
        if topology is None or not topology.exact or topology.addresses:
            return True
        routes = (topology.route(source, target) for source, pairs in self._pairs.items() for target in pairs)
        return any(not route or any(device.kind == "group" for device in route) for route in routes)

    def _update_host(self, host: str, traces: Mapping[str, _Traces]) -> None:
        pairs = self._pairs[host]
        for peer in pairs.keys() - traces.keys():
            self._replace(host, peer, pairs.pop(peer), _UNKNOWN)
        for peer, new in traces.items():
            pair = pairs.get(peer) or pairs.setdefault(peer, _Pair())
            if new != pair.traces:
                self._replace(host, peer, pair, (*new, *_UNKNOWN)[:FLOWS_PER_PAIR])

    def _replace(self, source: str, target: str, pair: _Pair, traces: _Traces) -> None:
        changes = Counter(traces)
        changes.subtract(pair.traces)
        for hops, flows in changes.items():
            if flows and hops:
                self._evidence.add(source, target, hops, flows)
                self._changed = True
        usable_from = list(pair.usable_from)
        for flow, (old, new) in enumerate(zip(pair.known, traces, strict=True)):
            if old is not None and new is not None and _differ(old, new):
                # A trace is newer than the counts that it is reported with.
                usable_from[flow] = self._window + REPORT_LAG
                self._abandoned |= set(old) - {"", *new}
        pair.known = tuple(old if new is None else new for old, new in zip(pair.known, traces, strict=True))
        pair.traces, pair.usable_from, pair.paths = traces, tuple(usable_from), None


def _differ(old: tuple[str, ...], new: tuple[str, ...]) -> bool:
    """Return whether two traces show different routes. A silent hop matches any address."""
    return len(old) != len(new) or any(a and b and a != b for a, b in zip(old, new, strict=True))
