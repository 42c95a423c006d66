"""What the collector and the probers exchange once per window.

A *flow* is one UDP 5-tuple: from a host's k-th port to a peer's k-th port. Timestamps are nanoseconds since
the Unix epoch on the uncorrected system clock of the host that took them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

FLOWS_PER_PAIR = 16
# A prober answers the plan of window n with the results of window n - REPORT_LAG, whose probes have all arrived.
REPORT_LAG = 2
MAX_NETWORKS = 20


@dataclass(frozen=True, slots=True)
class ProbedNetwork:
    """One of a host's networks, such as a rail.

    Attributes:
        name: Hosts with the same name probe each other. It is "" for the default network: the one that leads
            to the collector, or the only one that is selected.
        port: Identifies the adapter's port in a topology file.
        used: Whether the job sends its data over this network.
        traffic_class: The probes' IPv4 type of service or IPv6 traffic class.
    """

    name: str = ""
    interface: str = ""
    port: str = ""
    used: bool = True
    traffic_class: int = 0


@dataclass(frozen=True, slots=True)
class ProberEndpoint:
    """A prober's identity and sockets. `incarnation` is random, and changes when the prober restarts."""

    host: str
    incarnation: int
    address: str
    ports: tuple[int, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class ProbePlan:
    """Starts a window on one network of a host. A prober without a further plan soon stops sending.

    Attributes:
        collector: A random number that changes when the collector restarts and numbers its windows again.
        peers: The only hosts to probe and to accept probes from. The relation is symmetric.
        drift_ppb: By peer, the estimated drift of this host's clock relative to the peer's.
        trace: Whether to trace paths.
        retrace: Peers whose flows should be traced again now.
    """

    collector: int
    window: int
    window_s: float
    peers: tuple[ProberEndpoint, ...] = ()
    drift_ppb: Mapping[str, float] = field(default_factory=dict)
    trace: bool = True
    retrace: tuple[str, ...] = ()
    network: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Outbound:
    """What a host sent to one peer in a window. Sequences have one entry per flow.

    Attributes:
        sent: Probes that the kernel accepted.
        hops: The addresses of the routers on the way, with "" for one that did not answer. None if the flow
            has not been traced, or is being traced again.
    """

    peer: str
    incarnation: int
    sent: tuple[int, ...]
    hops: tuple[tuple[str, ...] | None, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Inbound:
    """What a host received from one peer in a window. Sequences of counts and delays have one entry per flow.

    A probe's *transit* is its receive timestamp minus its transmit timestamp: the one-way delay plus the
    offset between the two clocks. Its *excess* is the transit minus a line under all transits from this peer.

    Probes are sent in back-to-back pairs. A lost probe whose partner arrived without queueing was not dropped
    by a full buffer, which separates a faulty link from a busy one.

    Attributes:
        received: Distinct authentic probes.
        corrupt: Probes that arrived damaged. They are not counted in `received`.
        idle_trials: Probes whose partner arrived without queueing.
        idle_lost: Those of `idle_trials` that were lost or damaged.
        envelope: The lower convex hull of the points (transmit timestamp, transit), in time order.
        line: A point (transmit timestamp, transit) on the line, in the middle of the window.
        excess_ns: The 0th, 50th and 99th percentile of the excess over all flows, or None without samples.
        flow_min_ns: The smallest excess. `flow_p50_ns` and `flow_p90_ns` are its percentiles.
    """

    peer: str
    incarnation: int
    received: tuple[int, ...]
    corrupt: tuple[int, ...]
    idle_trials: tuple[int, ...]
    idle_lost: tuple[int, ...]
    envelope: tuple[tuple[int, int], ...]
    line: tuple[int, int] | None
    excess_ns: tuple[int, int, int] | None
    flow_min_ns: tuple[int | None, ...]
    flow_p50_ns: tuple[int | None, ...]
    flow_p90_ns: tuple[int | None, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """A prober's answer to a plan.

    Attributes:
        window: The window of `outbound` and `inbound`. None if the prober did not take part in all of it.
        timestamps: "hardware", "software" or "user".
        clock_steps: How often the system clock has been stepped since the prober started.
        stepped: Whether it was stepped during `window`, which makes that window's timestamps unusable.
        overflowed: Whether this host dropped probes itself, which makes its loss counts unusable.
        rejected: Packets dropped since the prober started, by reason.
        cpu_s: CPU time since the prober started, for all networks together.
    """

    endpoint: ProberEndpoint
    collector: int
    window: int | None = None
    outbound: tuple[Outbound, ...] = ()
    inbound: tuple[Inbound, ...] = ()
    timestamps: str = "software"
    clock_steps: int = 0
    stepped: bool = False
    overflowed: bool = False
    rejected: Mapping[str, int] = field(default_factory=dict)
    cpu_s: float = 0.0
    network: ProbedNetwork = ProbedNetwork()
