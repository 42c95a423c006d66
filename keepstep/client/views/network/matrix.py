"""The view of `keepstep net matrix`: a heat map of one measure, and its worst pairs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from rich.console import RenderableType

from keepstep.client.network import Document, networks_of
from keepstep.client.views.console import Text
from keepstep.client.views.network.formatting import duration, name_list, natural_key, percent
from keepstep.client.views.network.heatmap import Scale, heat_map
from keepstep.client.views.network.tables import plain_table

FULL_TABLE_WIDTH = 58  # without the columns of names

_DELAYS = Scale((1e4, 3e4, 1e5, 3e5, 1e6, 3e6, 1e7, 3e7, 1e8), duration)
_FRACTIONS = Scale((1e-4, 1e-3, 2e-3, 5e-3, 0.01, 0.02, 0.05, 0.2, 0.5), percent)


@dataclass(frozen=True, slots=True)
class Measure:
    key: str
    title: str
    scale: Scale


MEASURES = {
    "p50": Measure("p50_ns", "Median one-way delay", _DELAYS),
    "p99": Measure("p99_ns", "99th percentile of the one-way delay", _DELAYS),
    "queueing": Measure("queueing_ns", "Queueing delay (median minus minimum)", _DELAYS),
    "loss": Measure("loss", "Probes lost", _FRACTIONS),
    "corruption": Measure("corruption", "Probes damaged", _FRACTIONS),
}

_Pair = Mapping[str, Any]


def matrix_parts(document: Document, name: str, *, worst: int, width: int) -> Iterator[RenderableType]:
    """Yield the heat map of the measure `name` for a terminal of `width` columns, and the `worst` pairs."""
    measure, pairs = MEASURES[name], document["pairs"]
    worst_last = sorted(pairs, key=lambda pair: -1 if pair[measure.key] is None else pair[measure.key])
    values = {(pair["source"], pair["target"]): pair[measure.key] for pair in worst_last}
    probed = {host for ends in values for host in ends}
    hosts = sorted({*document["hosts"], *probed}, key=natural_key)
    if not values:
        if document["measured_at"] is not None:
            yield Text("No pair was measured in the last window.", "yellow")
        return
    directions = len(hosts) * (len(hosts) - 1)
    yield Text(
        f"{measure.title}: {len(hosts):,} hosts, {len(values):,} of {directions:,} directions probed", "bold"
    )
    yield from heat_map(hosts, values, measure.scale, width)
    if len(networks := networks_of(document)) > 1:
        yield Text(f"A cell shows the worst of {name_list(networks)}. Select one with --network.")
    if worst:
        yield Text()
        yield from _worst_pairs(pairs, name, worst, width)
    if missing := [f"{source} -> {target}" for (source, target), value in values.items() if value is None]:
        yield Text(f"No value for {name_list(missing)}.", "yellow")
    if absent := set(hosts) - probed:
        yield Text(f"Not measured: {name_list(absent)}.", "yellow")


def _worst_pairs(pairs: Sequence[_Pair], name: str, most: int, width: int) -> Iterator[RenderableType]:
    key = MEASURES[name].key
    known = [pair for pair in pairs if pair[key] is not None]
    shown = sorted((pair for pair in known if pair[key]), key=lambda pair: -pair[key])[:most]
    if not shown:
        if known:
            yield Text(f"No {name} in {sum(pair['sent'] for pair in known):,} probes.")
        return
    labels = {"source": "from", "target": "to"}
    if all(pair.get("network") for pair in shown):
        labels["network"] = "on"
    names_width = sum(max(len(pair[label]) for pair in shown) + 2 for label in labels)
    columns = list(MEASURES) if width >= FULL_TABLE_WIDTH + names_width else [name]
    rows = (
        (
            *(pair[label] for label in labels),
            *(_figure(pair, column) for column in columns),
            f"{pair['sent']:,}",
        )
        for pair in shown
    )
    yield Text(f"Worst pairs by {name}:", "bold")
    yield plain_table(tuple(labels.values()), (*columns, "probes"), rows)
    bounds = [pair["bound_ns"] for pair in shown if pair["bound_ns"] is not None]
    if bounds and name in ("p50", "p99"):
        yield Text(f"Clock errors can shift these delays by up to {duration(max(bounds))}.")


def _figure(pair: _Pair, name: str) -> str:
    measure = MEASURES[name]
    return measure.scale.format(pair[measure.key])
