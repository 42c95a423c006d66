"""Describe suspect links and switches in words."""

from __future__ import annotations

from keepstep.client.views.network.formatting import duration, name_list, percent
from keepstep.core.network.findings import Component, FabricLink, NetworkFinding

_SYMPTOMS = {
    "loss": "loses {} of packets",
    "corruption": "damages {} of packets",
    "congestion": "is congested: its queue adds {}",
    "delay": "adds {} of delay",
}


def component_name(component: Component) -> str:
    """Return a name such as "link node3 -> leaf1" or "switch spine0"."""
    if isinstance(component, FabricLink):
        port = f" (port {component.port})" if component.port else ""
        return f"link {component.source.name} -> {component.target.name}{port}"
    return f"{'switch group' if component.kind == 'group' else component.kind} {component.name}"


def headline(finding: NetworkFinding) -> str:
    """Return the suspect and its symptom."""
    is_fraction = finding.symptom in ("loss", "corruption")
    size = percent(finding.value) if is_fraction else duration(finding.value * 1e9)
    return finding.qualify(f"{component_name(finding.component)} {_SYMPTOMS[finding.symptom].format(size)}")


def details(finding: NetworkFinding) -> list[tuple[str, str]]:
    """Return the evidence, the limits of the localisation and the affected hosts, each with its label."""
    evidence = (
        f"{finding.bad_flows:,} of the {finding.flows:,} flows across it show the symptom; "
        f"{finding.lost:,} of {finding.probes:,} probes lost or damaged; "
        f"log-likelihood ratio {finding.score:,.1f}; consecutive windows: {finding.windows:,}"
    )
    rows = [("Evidence", evidence)]
    if finding.switch_port:
        rows.append(("Cable", finding.switch_port))
    if finding.alternatives:
        rows.append(("Cannot be told apart from", name_list(map(component_name, finding.alternatives))))
    component = finding.component
    ends = (component.source, component.target) if isinstance(component, FabricLink) else (component,)
    if groups := [end.name for end in ends if end.kind == "group"]:
        rows.append(("Not resolved", f"the known paths do not separate the switches in {name_list(groups)}"))
    if finding.hosts:
        rows.append(("Affected hosts", name_list(finding.hosts)))
    if not finding.used:
        rows.append(("No drain", "the job is not known to send data over this network"))
    return rows
