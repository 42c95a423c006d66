"""What the fleet monitor concludes from one window: the input of health signals and metrics."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from keepstep.core.network.clocks import ClockEstimate
from keepstep.core.network.findings import Device, NetworkFinding

DOCUMENTS = ("clocks", "matrix", "diagnosis")


@dataclass(frozen=True, slots=True, kw_only=True)
class HostSummary:
    """One host's figures. Delays are the worst over its inbound directions, and None if none was measured.

    Attributes:
        reporting: Whether its prober answered in this window.
        sent: Probes sent to this host since the analysis started. Of these, `lost` never arrived and
            `corrupt` arrived damaged.
        rejected: Packets that its prober has dropped since it started, by reason.
        cpu_s: Its prober's CPU time since it started.
    """

    reporting: bool
    p50_s: float | None = None
    p99_s: float | None = None
    queueing_s: float | None = None
    sent: int = 0
    lost: int = 0
    corrupt: int = 0
    rejected: Mapping[str, int] = field(default_factory=dict)
    cpu_s: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Summary:
    """The state of the network after a window. An empty summary means that nothing is known.

    Attributes:
        measured_at: The Unix time of the last window with measurements, or None before the first.
        findings: Confirmed findings only.
        reference: The host that `clocks` refer to.
        switches: The first switches on each host's paths.
    """

    window: int = 0
    window_s: float = 0.0
    measured_at: float | None = None
    findings: tuple[NetworkFinding, ...] = ()
    reference: str | None = None
    clocks: Mapping[str, ClockEstimate] = field(default_factory=dict)
    hosts: Mapping[str, HostSummary] = field(default_factory=dict)
    switches: Mapping[str, tuple[Device, ...]] = field(default_factory=dict)
