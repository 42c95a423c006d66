"""Clos networks whose true paths are known, and the traces that probers would report for them."""

from __future__ import annotations

import ipaddress
import random
from collections.abc import Callable, Iterable, Mapping

from keepstep.monitor.network.messages import FLOWS_PER_PAIR, Outbound, ProberEndpoint, Report

Traces = dict[tuple[str, str], list[tuple[str, ...] | None]]


class Clos:
    """Leaves and spines in pods, joined by cores if there are several pods.

    Args:
        loopback: The initials of the tiers ("l", "s", "c") that answer from one address.
        prefix: The prefix length of the cables' subnets. With 0, the two ends have unrelated addresses.
    """

    def __init__(
        self,
        leaves: int = 4,
        spines: int = 2,
        per_leaf: int = 2,
        *,
        pods: int = 1,
        cables: int = 1,
        loopback: str = "",
        prefix: int = 31,
    ) -> None:
        self.leaf_of = {f"h{n}": n // per_leaf for n in range(pods * leaves * per_leaf)}
        self.hosts = list(self.leaf_of)
        self._leaves, self._spines, self._cables = leaves, spines, cables
        self._loopback, self._prefix = loopback, prefix
        self._subnets: dict[object, int] = {}

    def route(self, source: str, target: str, flow: int, seed: int = 0) -> list[tuple[str, str]]:
        """Return each switch on a flow's path, with the address from which it answers."""
        chooser = random.Random(f"{source} {target} {flow} {seed}")
        first, last = self.leaf_of[source], self.leaf_of[target]
        up, down, plane = first // self._leaves, last // self._leaves, chooser.randrange(self._spines)
        switches = [f"l{first}", f"s{up}.{plane}"]
        if up != down:
            switches += [f"c{plane}.{chooser.randrange(2)}", f"s{down}.{plane}"]
        switches = [f"l{first}"] if first == last else [*switches, f"l{last}"]
        return [
            (switch, self._address(previous, switch, chooser.randrange(self._cables) * (previous != source)))
            for previous, switch in zip([source, *switches], switches, strict=False)
        ]

    def traces(self, pairs: Iterable[tuple[str, str]] | None = None, seed: int = 0) -> Traces:
        pairs = pairs or [(a, b) for a in self.hosts for b in self.hosts if a != b]
        return {
            pair: [tuple(hop for _, hop in self.route(*pair, flow, seed)) for flow in range(FLOWS_PER_PAIR)]
            for pair in pairs
        }

    def _address(self, previous: str, switch: str, cable: int) -> str:
        key: object = (frozenset((previous, switch)), cable)
        end = int(previous < switch)
        if switch[0] in self._loopback:
            key, end = switch, 0
        elif not self._prefix:
            key, end = (previous, switch, cable), 0
        subnet = self._subnets.setdefault(key, len(self._subnets))
        offset = {31: 2 * subnet + end, 30: 4 * subnet + 1 + end, 0: 8 * subnet}[self._prefix]
        return str(ipaddress.ip_address("10.0.0.0") + offset)


def edited(traces: Traces, edit: Callable[[tuple[str, ...]], tuple[str, ...] | None]) -> Traces:
    return {pair: [hops and edit(hops) for hops in flows] for pair, flows in traces.items()}


def reports(traces: Traces) -> Mapping[str, Report]:
    outbound: dict[str, list[Outbound]] = {}
    for (source, target), hops in traces.items():
        one = Outbound(peer=target, incarnation=1, sent=(10,) * FLOWS_PER_PAIR, hops=tuple(hops))
        outbound.setdefault(source, []).append(one)
    return {
        host: Report(
            endpoint=ProberEndpoint(host, 1, "127.0.0.1", ()), collector=1, window=1, outbound=tuple(sent)
        )
        for host, sent in outbound.items()
    }
