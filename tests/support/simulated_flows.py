"""Simulated probe flows over a leaf-spine fabric with faults, queues and noisy hosts."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import pairwise

import numpy as np

from keepstep.core.network.findings import Component, Device, FabricLink, Path
from keepstep.monitor.network.diagnosis.flows import FlowWindow
from keepstep.monitor.network.messages import FLOWS_PER_PAIR
from keepstep.monitor.network.roster import choose_peers

HOP_NS = 3_000
JITTER_NS = 1_000
IDLE_NS = 20_000  # a probe this close to its pair's fastest has not queued


@dataclass(frozen=True)
class Fault:
    """What a component does to probes.

    Attributes:
        outage: The share of the time in which it loses everything.
        busy: The share of the time with a queue, which delays by `delay_ns` plus up to `queue_ns`.
        drops: The share of probes that the queue drops while it is there.
        leak: The chance that the queue changes between the two probes of a pair.
    """

    loss: float = 0.0
    corruption: float = 0.0
    outage: float = 0.0
    delay_ns: float = 0.0
    busy: float = 0.0
    queue_ns: float = 2e6
    drops: float = 0.0
    leak: float = 0.0


def device(name: str) -> Device:
    return Device(name, "host" if name.startswith("h") else "switch")


def link(source: str, target: str) -> FabricLink:
    return FabricLink(device(source), device(target))


class SimulatedFabric:
    """Hosts h0.., leaves leaf0.. and spines spine0.., probed over the monitor's own mesh with random ECMP.

    `background` is the loss rate of every link. With `uneven`, it is the mean of a log-normal rate per link.
    """

    def __init__(
        self,
        hosts: int,
        leaves: int,
        spines: int,
        *,
        seed: int = 0,
        background: float = 0.0,
        uneven: bool = False,
    ) -> None:
        self.random = np.random.default_rng(seed)
        leaf = {f"h{number}": f"leaf{number * leaves // hosts}" for number in range(hosts)}
        links: dict[tuple[str, str], FabricLink] = {}
        self.keys: list[tuple[str, str, int]] = []
        self.paths: list[Path] = []
        self._rows: dict[Component, list[int]] = {}
        crossing: dict[tuple[str, str], list[int]] = {}
        for source, peers in sorted(choose_peers(leaf).items()):
            for target in peers:
                for flow, spine in enumerate(self.random.integers(spines, size=FLOWS_PER_PAIR)):
                    across = [] if leaf[source] == leaf[target] else [f"spine{spine}", leaf[target]]
                    names = [source, leaf[source], *across, target]
                    hops = list(pairwise(names))
                    for hop in hops:
                        if hop not in links:
                            links[hop] = link(*hop)
                        crossing.setdefault(hop, []).append(len(self.keys))
                    self.keys.append((source, target, flow))
                    self.paths.append(tuple(links[hop] for hop in hops))
        self.links = [links[hop] for hop in sorted(links)]
        self._background = np.zeros(len(self.keys))
        for hop, rows in crossing.items():
            self._rows[links[hop]] = rows
            self._rows.setdefault(links[hop].target, []).extend(rows)
            self._background[rows] += background * (self.random.lognormal(-0.5, 1) if uneven else 1)

    def window(self, faults: Mapping[Component, Fault] | None = None, probes: int = 0) -> list[FlowWindow]:
        """Return one window with `probes` in total, by default 1,200 per host."""
        random, flows = self.random.random, len(self.keys)
        pairs = (probes or 1200 * len({key[0] for key in self.keys})) // 2
        per_flow = pairs // flows + (self.random.permutation(flows) < pairs % flows)
        shape = (flows, int(per_flow.max()), 2)
        sent = np.broadcast_to(np.arange(shape[1])[None, :, None] < per_flow[:, None, None], shape)
        lost = random(shape) < self._background[:, None, None]
        corrupt = np.zeros(shape, bool)
        delay = self.random.exponential(JITTER_NS, shape)
        delay += HOP_NS * np.array([len(path) for path in self.paths])[:, None, None]
        for component, fault in (faults or {}).items():
            rows = self._rows[component]
            each, both = (len(rows), *shape[1:]), (len(rows), shape[1], 1)
            busy = np.where(random(each) < fault.leak, random(each), random(both)) < fault.busy
            lost[rows] |= (random(each) < fault.loss) | (random(both) < fault.outage)
            lost[rows] |= busy & (random(each) < fault.drops)
            corrupt[rows] |= random(each) < fault.corruption
            delay[rows] += fault.delay_ns + busy * random(both) * fault.queue_ns
        lost &= sent
        corrupt &= sent & ~lost
        arrived = sent & ~lost & ~corrupt
        delay[~arrived] = np.inf
        fastest = delay.reshape(flows // FLOWS_PER_PAIR, -1).min(axis=1).repeat(FLOWS_PER_PAIR)
        trials = (delay < fastest[:, None, None] + IDLE_NS)[:, :, ::-1]
        counts = [part.sum(axis=(1, 2)).tolist() for part in (sent, lost, corrupt, trials, trials & ~arrived)]
        ordered, samples = np.sort(delay.reshape(flows, -1)), arrived.sum(axis=(1, 2))
        delays = [
            [
                ns if ns < np.inf else None
                for ns in ordered[np.arange(flows), (samples * share).astype(int)].tolist()
            ]
            for share in (0, 0.5, 0.9)
        ]
        return [
            FlowWindow._make((*key, path, *values, 0, True))
            for key, path, *values in zip(self.keys, self.paths, *counts, *delays, strict=True)
        ]
