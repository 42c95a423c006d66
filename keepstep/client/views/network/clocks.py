"""The view of `keepstep net clocks`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from rich.console import RenderableType

from keepstep.client.network import Document
from keepstep.client.views.console import Text
from keepstep.client.views.network.formatting import MISSING, duration, name_list, natural_key
from keepstep.client.views.network.tables import plain_table

MAX_ROWS = 64


def clocks_parts(document: Document, *, everything: bool = False) -> Iterator[RenderableType]:
    """Yield a table of the hosts' clocks. In a large fleet it has those that are furthest off."""
    hosts = sorted(document["hosts"], key=lambda host: natural_key(host["host"]))
    known = [host for host in hosts if host["offset_ns"] is not None]
    if known:
        shown = hosts
        if len(hosts) > MAX_ROWS and not everything:
            shown = sorted(known, key=lambda host: -abs(host["offset_ns"]))[:MAX_ROWS]
        reference = document["reference"]
        yield Text(f"Each host's clock minus that of {reference}:")
        figures = ("offset", "error bound", "drift", "steps", "timestamps")
        yield plain_table(("host",), figures, (_row(host, reference) for host in shown))
        if len(shown) < len(hosts):
            yield Text(
                f"These are the {len(shown)} largest offsets of {len(hosts):,} hosts; --all lists every host."
            )
    if unknown := [host["host"] for host in hosts if host["offset_ns"] is None]:
        yield Text(
            f"No estimate for {name_list(unknown)}. A host needs probes in both directions with a peer, "
            "and a few windows after a start or a clock step.",
            "yellow",
        )


def _row(host: Mapping[str, Any], reference: str | None) -> tuple[str, ...]:
    offset_ns, drift_ppb = host["offset_ns"], host["drift_ppb"]
    if offset_ns is None or drift_ppb is None:
        figures = (MISSING, MISSING, MISSING)
    elif host["host"] == reference:
        figures = ("reference", "", "")
    else:
        # One unit and full precision: an offset of milliseconds is known to a microsecond.
        figures = (
            f"{offset_ns / 1e3:+z,.2f} us",
            duration(host["bound_ns"]),
            f"{drift_ppb / 1e3:+z,.2f} ppm",
        )
    return (host["host"], *figures, str(host["clock_steps"]), host["timestamps"] or MISSING)
