"""The JSON forms of the monitor's results: the documents' common header, findings, and the summary."""

from __future__ import annotations

import json
from typing import Any, Literal

from keepstep.core.network.clocks import ClockEstimate
from keepstep.core.network.findings import Component, Device, FabricLink, NetworkFinding
from keepstep.core.network.summary import HostSummary, Summary

State = Literal["starting", "live", "stale", "ended"]
Document = dict[str, Any]

EMPTY: dict[str, Document] = {
    "clocks": {"reference": None, "hosts": []},
    "matrix": {"hosts": [], "pairs": []},
    "diagnosis": {
        "findings": [],
        "unconfirmed": [],
        "devices": [],
        "links": [],
        "warnings": [],
        "hosts": [],
        "networks": [],
    },
}


def to_json(value: Any) -> bytes:
    return json.dumps(value, allow_nan=False, separators=(",", ":")).encode()


def with_header(body: bytes, state: State, summary: Summary) -> bytes:
    """Add the common keys to an encoded document, which may be too large to parse for every request."""
    header = {
        "state": state,
        "measured_at": summary.measured_at,
        "window": summary.window,
        "window_s": summary.window_s,
    }
    return b"%b,%b" % (to_json(header)[:-1], body[1:])


def component_name(component: Component) -> str:
    if isinstance(component, Device):
        return component.name
    return f"{component.source.name} -> {component.target.name}"


def device_json(device: Device) -> Document:
    return {"name": device.name, "kind": device.kind}


def link_json(link: FabricLink) -> Document:
    return {"source": link.source.name, "target": link.target.name, "port": link.port}


def component_json(component: Component) -> Document:
    if isinstance(component, Device):
        return device_json(component)
    return {"kind": "link", "name": component_name(component), **link_json(component)}


def finding_json(finding: NetworkFinding) -> Document:
    return {
        **_fields(finding),
        "component": component_json(finding.component),
        "hosts": list(finding.hosts),
        "alternatives": [component_json(other) for other in finding.alternatives],
    }


def encode_summary(summary: Summary) -> bytes:
    """Encode a summary for the analysis process's parent. The format is private to one installation."""
    return json.dumps(summary, default=_fields, separators=(",", ":")).encode()


def decode_summary(data: bytes) -> Summary:
    fields = json.loads(data)
    fields["findings"] = tuple(map(_finding, fields["findings"]))
    fields["clocks"] = {host: ClockEstimate(**one) for host, one in fields["clocks"].items()}
    fields["hosts"] = {host: HostSummary(**one) for host, one in fields["hosts"].items()}
    fields["switches"] = {
        host: tuple(Device(**one) for one in devices) for host, devices in fields["switches"].items()
    }
    return Summary(**fields)


def _fields(value: Any) -> Document:
    return {name: getattr(value, name) for name in value.__dataclass_fields__}


def _finding(fields: Document) -> NetworkFinding:
    fields["component"] = _component(fields["component"])
    fields["alternatives"] = tuple(map(_component, fields["alternatives"]))
    fields["hosts"] = tuple(fields["hosts"])
    return NetworkFinding(**fields)


def _component(fields: Document) -> Component:
    if "kind" in fields:
        return Device(**fields)
    return FabricLink(Device(**fields["source"]), Device(**fields["target"]), fields["port"])
