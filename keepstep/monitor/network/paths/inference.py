"""Work out from traces which router addresses belong to the same switch.

A router answers either from the interface on which a packet arrived, or always from one *shared* address,
such as a loopback. An interface is the end of one cable, so all addresses seen just before it belong to one
switch. The same rule would merge every spine in front of a shared address, so it needs evidence that an
address is an interface. keepstep/monitor/network/README.md lists the rules.
"""

from __future__ import annotations

import ipaddress
import itertools
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import TypeVar

# A succession of two addresses is ignored if both have another that this many times more flows take.
_OUTLIER_RATIO = 8

_Key = TypeVar("_Key")


class Evidence:
    """How many current traces show each fact. Removing a trace undoes all that was inferred from it."""

    def __init__(self) -> None:
        self.first: Counter[tuple[str, str]] = Counter()  # address, source host
        self.last: Counter[tuple[str, str]] = Counter()  # address, target host
        self.successions: Counter[tuple[str, str]] = Counter()
        self.second: Counter[tuple[str, str, str]] = Counter()  # first hop, source host, second hop
        self.distant: Counter[tuple[str, str]] = Counter()  # hosts with several routers between them

    def add(self, source: str, target: str, hops: tuple[str, ...] | None, flows: int) -> None:
        """Count a trace for `flows` flows, or remove it if `flows` is negative."""
        if not hops:
            return
        if hops[0]:
            _count(self.first, (hops[0], source), flows)
        if hops[-1]:
            _count(self.last, (hops[-1], target), flows)
        if len(hops) > 1:
            _count(self.distant, (source, target), flows)
            if hops[0] and hops[1]:
                _count(self.second, (hops[0], source, hops[1]), flows)
        for pair in itertools.pairwise(hops):
            if all(pair):
                _count(self.successions, pair, flows)


def _count(counter: Counter[_Key], key: _Key, change: int) -> None:
    if total := counter.get(key, 0) + change:
        counter[key] = total
    else:
        del counter[key]


@dataclass(slots=True)
class Switch:
    """An inferred switch.

    Attributes:
        gateways: Those of `addresses` that are a first hop.
        hosts: Hosts for which this is the nearest router.
        several: Whether the traces also fit several switches in its place.
    """

    addresses: list[str] = field(default_factory=list)
    gateways: list[str] = field(default_factory=list)
    hosts: list[str] = field(default_factory=list)
    several: bool = False


@dataclass(frozen=True, slots=True)
class Inference:
    """The switches, and by interface address, an address of the switch at the other end of its cable."""

    switches: list[Switch]
    upstream: dict[str, str]


def infer(evidence: Evidence, declared: Mapping[str, str]) -> Inference:
    """Group addresses into switches. `declared` has the owners of addresses according to a topology file."""
    return _Solver(evidence, declared).solve()


def _node(host: str) -> str:
    """Return the node for a host's nearest router. No address contains a space."""
    return " " + host


class _Partition:
    """Union-find that refuses to join nodes that are known to differ or that have different labels."""

    def __init__(self) -> None:
        self.labels: dict[str, str] = {}  # by root
        self._parent: dict[str, str] = {}
        self._apart: defaultdict[str, set[str]] = defaultdict(set)

    def root(self, node: str) -> str:
        while (parent := self._parent.get(node)) is not None:
            self._parent[node] = self._parent.get(parent, parent)
            node = parent
        return node

    def separate(self, one: str, other: str) -> None:
        self._apart[one].add(other)
        self._apart[other].add(one)

    def join(self, nodes: Iterable[str]) -> bool:
        """Join all the nodes, or none of them."""
        roots = set(map(self.root, nodes))
        if len(roots) < 2:
            return True
        labels = {self.labels[root] for root in roots if root in self.labels}
        *smaller, largest = sorted(roots, key=lambda root: (len(self._apart[root]), root))
        if len(labels) > 1 or any(self.root(n) in roots for root in smaller for n in self._apart[root]):
            return False
        for root in smaller:
            self._parent[root] = largest
            self._apart[largest] |= self._apart.pop(root)
        if labels:
            self.labels[largest] = labels.pop()
        return True


class _Solver:
    def __init__(self, evidence: Evidence, declared: Mapping[str, str]) -> None:
        self._evidence = evidence
        self._declared = declared
        self._sets = _Partition()
        self._before: defaultdict[str, dict[str, int]] = defaultdict(dict)
        self._after: defaultdict[str, dict[str, int]] = defaultdict(dict)
        for (one, other), flows in evidence.successions.items():
            self._before[other][one] = self._after[one][other] = flows
            self._sets.separate(one, other)
        for source, target in evidence.distant:
            self._sets.separate(_node(source), _node(target))
        self._hosts: defaultdict[str, set[str]] = defaultdict(set)
        for address, host in itertools.chain(evidence.first, evidence.last):
            self._hosts[address].add(host)
        self._gateways = {address for address, _ in evidence.first}
        self._addresses = {*self._hosts, *self._before, *self._after}
        self._upstream: dict[str, str] = {}

    def solve(self) -> Inference:
        self._join_declared()
        self._join_leaves()
        shared = {address for address in self._addresses if self._is_shared(address)}
        for address in sorted(shared - self._hosts.keys()):  # A switch has only one shared address.
            self._sets.labels.setdefault(self._sets.root(address), address)
        self._follow_cables(shared)
        self._join_cable_ends()
        switches = self._switches()
        doubtful = self._doubtful_tiers(switches)
        for root in doubtful:
            switches[root].several = True
        roots = {address: self._sets.root(node) for address, node in self._upstream.items()}
        senders = {address: switches.get(root) for address, root in roots.items() if root not in doubtful}
        upstream = {address: switch.addresses[0] for address, switch in senders.items() if switch}
        return Inference(list(switches.values()), upstream)

    def _join_declared(self) -> None:
        first: dict[str, str] = {}
        for address in sorted(self._addresses & self._declared.keys()):
            owner = self._sets.labels[address] = self._declared[address]
            self._sets.join((address, first.setdefault(owner, address)))

    def _join_leaves(self) -> None:
        """The first router from a host is the last one to it. An anycast gateway belongs to no switch."""
        for address, hosts in sorted(self._hosts.items()):
            if not self._sets.join((address, *map(_node, hosts))):
                self._addresses.remove(address)
        for (gateway, host, address), flows in self._evidence.second.items():
            if gateway not in self._addresses:
                self._before[address].pop(gateway, None)
                self._before[address][_node(host)] = self._after[_node(host)][address] = flows

    def _is_shared(self, address: str) -> bool:
        """Packets do not leave by the cable they came in on, and a cable to a host leads to no router."""
        if not self._before[address]:
            return False
        senders = set(map(self._sets.root, self._before[address]))
        return address in self._gateways or not senders.isdisjoint(map(self._sets.root, self._after[address]))

    def _follow_cables(self, shared: set[str]) -> None:
        """Join the addresses before each interface, working backwards from the last hops."""
        # A last hop is an interface if its switch gives the hosts' own traces another address.
        with_gateway = {self._sets.root(_node(host)) for _, host in self._evidence.first}
        queue = sorted(a for a in self._hosts.keys() - self._gateways if self._sets.root(a) in with_gateway)
        seen = shared | set(queue)
        busiest = {address: max(after.values(), default=0) for address, after in self._after.items()}
        for address in queue:
            before = self._before[address]
            most = max(before.values(), default=0)
            senders = sorted(
                sender
                for sender, flows in before.items()
                if flows * _OUTLIER_RATIO > min(most, busiest[sender])
            )
            if senders and not self._is_shared(address) and self._sets.join(senders):
                self._upstream[address] = senders[0]
                queue += (sender for sender in senders if sender not in seen and sender in self._addresses)
                seen.update(senders)

    def _join_cable_ends(self) -> None:
        """Pair the two ends of a /31 or /30. Nothing else ties together a spine between only two leaves."""
        parsed = {address: ipaddress.ip_address(address) for address in self._upstream}
        by_number = {(ip.version, int(ip)): address for address, ip in parsed.items()}
        # In a /30, the numbers that end in binary 00 and 11 are not used.
        mask = 3 if all(number & 3 in (1, 2) for _, number in by_number) else 1
        for (version, number), address in by_number.items():
            mate = by_number.get((version, number ^ mask))
            if mate and self._sets.root(self._upstream[mate]) == self._sets.root(address):
                self._sets.join((mate, self._upstream[address]))

    def _doubtful_tiers(self, switches: Mapping[str, Switch]) -> set[str]:
        """Return the switches that seem to be the only way onward, over parallel cables.

        A whole tier looks like that if the next routers answer from the interface by which the answer leaves,
        as Linux does by default. Their addresses then say nothing about the cable that a packet came in on.
        """
        onward: defaultdict[str, list[str]] = defaultdict(list)
        for address, sender in self._upstream.items():
            root = self._sets.root(address)
            if root in switches and not switches[root].hosts:
                onward[self._sets.root(sender)].append(root)
        return {roots[0] for roots in onward.values() if len(roots) > 1 and len(set(roots)) == 1}

    def _switches(self) -> dict[str, Switch]:
        switches: defaultdict[str, Switch] = defaultdict(Switch)
        for address in sorted(self._addresses):
            switch = switches[self._sets.root(address)]
            switch.addresses.append(address)
            if address in self._gateways:
                switch.gateways.append(address)
        gateways = Counter(host for _, host in self._evidence.first)
        for host in sorted(set().union(*self._hosts.values())):
            if nearest := switches.get(self._sets.root(_node(host))):
                nearest.hosts.append(host)
                nearest.several |= gateways[host] > 1
        return switches
