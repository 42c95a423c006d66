"""The views of `keepstep net diagnose`: text, and a drawing of the fabric."""

from __future__ import annotations

import textwrap
from collections import Counter, defaultdict
from collections.abc import Iterator

from rich.console import RenderableType

from keepstep.client.network import Document, Fabric
from keepstep.client.views.console import Text
from keepstep.client.views.network.formatting import name_list, percent
from keepstep.client.views.network.state import state_line
from keepstep.client.views.network.suspects import details, headline
from keepstep.client.views.network.svg import fabric_svg
from keepstep.core.text import counted
from keepstep.escaping import for_terminal

MAX_FINDINGS = 20
MAX_HOST_LINES = 10
MAX_NETWORK_NAMES = 20

_STATUSES = {
    "starting": "Still starting",
    "silent": "Not reporting",
    "invalid": "Sending invalid reports",
    "overflowed": "Dropping probes locally, so loss is not counted",
}


def diagnosis_parts(document: Document, width: int) -> Iterator[RenderableType]:
    """Yield the suspects with their evidence, and what was not measured. `document` must have `coverage`."""
    fabric = Fabric(document)
    if verdict := verdict_line(document, fabric):
        yield Text(verdict, "bold")
    for number, finding in enumerate(fabric.findings[:MAX_FINDINGS], 1):
        yield Text(f"{number}. {headline(finding)}", "bold red")
        for label, text in details(finding):
            lines = textwrap.wrap(for_terminal(f"{label}: {text}"), max(width - 3, 1), break_on_hyphens=False)
            yield from (Text(f"   {line}") for line in lines)
    if len(fabric.findings) > MAX_FINDINGS:
        yield Text(f"{len(fabric.findings) - MAX_FINDINGS:,} more are listed by --json.")
    for finding in fabric.unconfirmed[:MAX_FINDINGS]:
        yield Text(f"Not confirmed yet: {headline(finding)}", "yellow")
    if (seen := document["coverage"])["sent"]:
        yield Text(
            f"Last window: {seen['sent']:,} probes in {seen['directions']:,} directions, "
            f"{seen['lost']:,} lost ({percent(seen['lost'] / seen['sent'])}), {seen['corrupt']:,} damaged."
        )
    if networks := [network for network in document.get("networks", ()) if network["name"]]:
        names = (
            network["name"] + ("" if network.get("used") else " (not used by the job)")
            for network in networks
        )
        yield Text(f"Networks: {name_list(names, MAX_NETWORK_NAMES)}.")
    for line in gap_lines(document):
        yield Text(line, "yellow")
    rejected: Counter[str] = Counter()
    for host in document["hosts"]:
        rejected.update(
            {reason: count for reason, count in host["rejected"].items() if isinstance(count, int)}
        )
    if counts := [f"{count:,} {reason}" for reason, count in rejected.most_common() if count]:
        yield Text(f"Packets rejected since the start: {', '.join(counts)}.")


def diagnosis_svg(document: Document, *, brief: bool = False) -> str:
    """Return the fabric as SVG, with the suspects marked. Unless `brief`, the caption lists them."""
    fabric = Fabric(document)
    caption = [verdict_line(document, fabric), state_line(document)]
    caption += [f"{number}. {headline(one)}" for number, one in enumerate(fabric.findings[:MAX_FINDINGS], 1)]
    return fabric_svg(
        fabric.devices,
        fabric.links,
        fabric.findings,
        silent=_silent_hosts(document),
        caption=[state_line(document)] if brief else [*filter(None, caption), *gap_lines(document)],
    )


def verdict_line(document: Document, fabric: Fabric) -> str:
    """Summarise the findings. Their absence counts only where probes were measured on known paths."""
    when = "" if document["state"] == "live" else " at the last measurement"
    seen = document["coverage"]
    if fabric.findings:
        return f"{counted(len(fabric.findings), 'suspect')}{when}:"
    if document["measured_at"] is None:
        return ""
    if document["state"] == "stale":
        return "No diagnosis without current measurements."
    if sum(host["status"] in ("ok", "overflowed") for host in document["hosts"]) < 2:
        # Findings expire without probes, so there may have been some at the last measurement.
        return "No diagnosis: fewer than two hosts were reporting in the last window."
    if seen["unreachable"]:
        return (
            f"Some hosts could not reach each other{when}, but no link or switch is confirmed as the cause."
        )
    if not seen["sent"]:
        return "No diagnosis: the last window has no usable probes."
    if not fabric.links:
        return "No diagnosis: no path is known yet."
    silent = len(_silent_hosts(document))
    gap = f", but no report from {counted(silent, 'host')}" if silent else ""
    return f"No {'confirmed ' * bool(fabric.unconfirmed)}suspect on the probed paths{when}{gap}."


def _silent_hosts(document: Document) -> list[str]:
    return [host["host"] for host in document["hosts"] if host["status"] in ("silent", "invalid")]


def gap_lines(document: Document) -> Iterator[str]:
    """Describe the hosts and paths that the diagnosis does not cover."""
    seen, unreachable = document["coverage"], defaultdict(list)
    for (source, target), network in zip(seen["unreachable"], seen["unreachable_networks"], strict=True):
        unreachable[network and f" on {network}"].append(f"{source} -> {target}")
    for where, pairs in unreachable.items():
        yield f"No probe arrived{where} (a firewall, a wrong --net-address or a dead link): {name_list(pairs)}"
    groups = defaultdict(list)
    for host in document["hosts"]:
        if host["status"] != "ok":
            groups[host["status"], host["detail"]].append(host["host"])
    for (status, detail), hosts in list(groups.items())[:MAX_HOST_LINES]:
        yield f"{_STATUSES.get(status, status)}: {name_list(hosts)}" + (f" ({detail})" if detail else "")
    if len(groups) > MAX_HOST_LINES:
        yield "More hosts with problems are listed by --json."
    yield from (f"Warning: {warning}" for warning in document["warnings"])
