"""Turn the fleet monitor's confirmed findings into health signals, and rate each host's network."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace

from keepstep.core.events import SignalSeen
from keepstep.core.network.findings import Component, Device, FabricLink, NetworkFinding, ends_of

SOURCE = "network"
UPLINK_LOSS, UPLINK_DELAY = "uplink_loss", "uplink_delay"
FABRIC_LOSS, FABRIC_DELAY = "fabric_loss", "fabric_delay"
UNUSED_LOSS, UNUSED_DELAY = "unused_loss", "unused_delay"  # on a network that the job does not use
CONGESTION = "congestion"
KINDS = (UPLINK_LOSS, UPLINK_DELAY, FABRIC_LOSS, FABRIC_DELAY, UNUSED_LOSS, UNUSED_DELAY, CONGESTION)
MIN_LOSS = 0.001  # a smaller loss justifies neither a migration nor passing over a spare
MAX_DEVICE_CHARS = 200
MAX_DETAIL_CHARS = 500
MAX_ALTERNATIVES_CHARS = 150


class NetworkSignals:
    """Derives each window's signals. It remembers the previous window's, in order to clear them."""

    def __init__(self) -> None:
        self._active: dict[tuple[str, str, str], SignalSeen] = {}

    def update(self, findings: Iterable[NetworkFinding], nodes: Collection[str]) -> list[SignalSeen]:
        """Return one signal for each suspect, and a normal reading for each that is no longer suspected.

        A suspect that is not one host's own link is reported on the first affected host among `nodes`.
        A finding that is clearing is not repeated: with long windows, a brief outage would seem to last.
        """
        active: dict[tuple[str, str, str], SignalSeen] = {}
        repeated = set()
        for finding in findings:
            if (signal := _signal(finding, nodes)) is None:
                continue
            key = (signal.node, signal.kind, signal.device)
            if not finding.clearing:
                repeated.add(key)
            if key not in active or (signal.value or 0.0) > (active[key].value or 0.0):
                active[key] = signal
        cleared = [
            replace(signal, severity="info", value=0.0, detail="")
            for key, signal in self._active.items()
            if key not in active
        ]
        self._active = active
        return [*cleared, *(signal for key, signal in active.items() if key in repeated)]


def is_shared(source: str, kind: str) -> bool:
    """Return whether signals of this type concern their device, and the node only carries them."""
    return source == SOURCE and kind in (FABRIC_LOSS, FABRIC_DELAY, UNUSED_LOSS, UNUSED_DELAY)


def impairments(
    findings: Iterable[NetworkFinding], switches: Mapping[str, Collection[Device]]
) -> dict[str, float]:
    """Map each host behind a bad link or switch to the loss there, or to 0 if its own link only adds delay.

    A host is behind its own link, behind its first switch (given by `switches`), and behind that switch's
    links to other switches. Only networks that the job uses count.
    """
    found: dict[str, float] = {}
    for finding in findings:
        if not finding.used:
            continue
        if finding.symptom == "delay" and (owner := _owner(finding)) is not None:
            found.setdefault(owner, 0.0)
        elif _is_loss(finding) and finding.value > MIN_LOSS:
            for host in _hosts_behind(finding, switches):
                found[host] = min(1.0, found.get(host, 0.0) + finding.value)
    return found


def _is_loss(finding: NetworkFinding) -> bool:
    return finding.symptom in ("loss", "corruption")


def _hosts_at(component: Component) -> set[str]:
    return {end.name for end in ends_of(component) if end.kind == "host"}


def _owner(finding: NetworkFinding) -> str | None:
    """Return the host to which every suspect belongs, if there is one. Only then does leaving it help."""
    hosts = _hosts_at(finding.component)
    alone = len(hosts) == 1 and all(_hosts_at(other) == hosts for other in finding.alternatives)
    return hosts.pop() if alone else None


def _hosts_behind(finding: NetworkFinding, switches: Mapping[str, Collection[Device]]) -> set[str]:
    found: set[str] = set()
    suspect_switches: set[Device] = set()
    for suspect in (finding.component, *finding.alternatives):
        if hosts := _hosts_at(suspect):
            found |= hosts
        else:
            suspect_switches.update(ends_of(suspect))
    if suspect_switches:
        found.update(host for host, own in switches.items() if not suspect_switches.isdisjoint(own))
    return found


def _signal(finding: NetworkFinding, nodes: Collection[str]) -> SignalSeen | None:
    owner = _owner(finding)
    affected = sorted(finding.hosts)
    node = next((host for host in (affected if owner is None else [owner]) if host in nodes), None)
    if node is None:
        return None
    if finding.symptom == "congestion":
        kind = CONGESTION
    elif not finding.used:
        kind = UNUSED_LOSS if _is_loss(finding) else UNUSED_DELAY
    elif owner is None:
        kind = FABRIC_LOSS if _is_loss(finding) else FABRIC_DELAY
    else:
        kind = UPLINK_LOSS if _is_loss(finding) else UPLINK_DELAY
    # Suspects that cannot be told apart may swap places between windows, and must remain one device.
    first, *others = sorted(map(_name, (finding.component, *finding.alternatives)))
    detail = f"{finding.symptom} on {finding.bad_flows} of {finding.flows} probe flows"
    if finding.switch_port:
        detail += f"; at {finding.switch_port[:MAX_ALTERNATIVES_CHARS]}"
    if others:
        detail += f"; cannot be told apart from {_listed(others, MAX_ALTERNATIVES_CHARS)}"
    if owner is None:
        detail += "; affects "
        detail += _listed(affected, MAX_DETAIL_CHARS - len(detail))
    return SignalSeen(
        node=node,
        source=SOURCE,
        kind=kind,
        severity="info" if kind == CONGESTION else "warn",
        device=finding.qualify(first)[:MAX_DEVICE_CHARS],
        value=float(f"{finding.value:.3g}"),
        detail=detail,
    )


def _name(component: Component) -> str:
    name = " -> ".join(end.name for end in ends_of(component))
    port = component.port if isinstance(component, FabricLink) and not _hosts_at(component) else ""
    return f"{name} ({port})" if port else name


def _listed(names: Sequence[str], limit_chars: int) -> str:
    """List as many names as fit, and count the rest."""
    if len(text := ", ".join(names)) <= limit_chars:
        return text
    room = limit_chars - len(f" and {len(names)} more")
    shown = text[: room + len(", ")].rpartition(", ")[0] or names[0][:room]
    return f"{shown} and {len(names) - shown.count(', ') - 1} more"
