"""Reduce the fleet monitor's documents to heat maps, suspects and a drawing of the fabric."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from keepstep.client.network import Document, Fabric, coverage
from keepstep.client.views.network.diagnosis import MAX_FINDINGS, diagnosis_svg, gap_lines, verdict_line
from keepstep.client.views.network.formatting import natural_key
from keepstep.client.views.network.heatmap import MAX_CELLS
from keepstep.client.views.network.matrix import MEASURES, Measure
from keepstep.client.views.network.state import state_line
from keepstep.client.views.network.suspects import details, headline


def network_panels(matrix: Document, diagnosis: Document) -> dict[str, Any]:
    """Return the dashboard's network document."""
    diagnosis = {**diagnosis, "coverage": coverage(matrix)}
    fabric = Fabric(diagnosis)
    unconfirmed = [f"Not confirmed yet: {headline(one)}" for one in fabric.unconfirmed[:MAX_FINDINGS]]
    return {
        "enabled": True,
        "state": diagnosis["state"],
        "state_text": state_line(diagnosis),
        "verdict": verdict_line(diagnosis, fabric),
        "heatmap": _heat_map(matrix),
        "suspects": [
            {"headline": headline(one), "details": details(one)} for one in fabric.findings[:MAX_FINDINGS]
        ],
        "fabric_svg": diagnosis_svg(diagnosis, brief=True) if fabric.devices else None,
        "warnings": [*unconfirmed, *gap_lines(diagnosis)],
    }


def _heat_map(matrix: Document) -> dict[str, Any]:
    """Group the hosts into at most `MAX_CELLS` blocks. A cell shows the worst pair of two blocks."""
    probed = {pair[end] for pair in matrix["pairs"] for end in ("source", "target")}
    hosts = sorted({*matrix["hosts"], *probed}, key=natural_key)
    block = max(1, math.ceil(len(hosts) / MAX_CELLS))
    position = {host: index // block for index, host in enumerate(hosts)}
    cells: dict[tuple[int, int], list[Mapping[str, Any]]] = {}
    for pair in matrix["pairs"]:
        cells.setdefault((position[pair["source"]], position[pair["target"]]), []).append(pair)
    measures = {
        name: {
            "title": measure.title,
            "legend": _legend(measure),
            "cells": [[*place, *_cell(pairs, measure)] for place, pairs in cells.items()],
        }
        for name, measure in MEASURES.items()
    }
    return {"labels": hosts[::block], "block": block, "measures": measures}


def _legend(measure: Measure) -> list[str]:
    limits = [measure.scale.format(limit) for limit in measure.scale.limits]
    return [f"<{limits[0]}", *(f"≥{limit}" for limit in limits)]


def _cell(pairs: Sequence[Mapping[str, Any]], measure: Measure) -> tuple[int | None, str]:
    known = [pair[measure.key] for pair in pairs if pair[measure.key] is not None]
    if not known:
        return None, "no value"
    return measure.scale.level(max(known)), measure.scale.format(max(known))
