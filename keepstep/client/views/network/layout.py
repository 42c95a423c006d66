"""Arrange a fabric in tiers for drawing: hosts at the bottom, and switches by their distance from a host."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from statistics import fmean

from keepstep.client.views.network.formatting import natural_key, shorten
from keepstep.core.network.findings import Device, FabricLink
from keepstep.escaping import for_terminal

MAX_SINGLE_HOSTS = 160  # in a larger fleet, the unmarked hosts of a switch share one box
MAX_LABEL_CHARS = 24
CHAR_WIDTH = 6.7  # of an 11 px monospace font
MIN_WIDTH = 720
MAX_ROW_WIDTH = 1500  # a wider tier has its boxes turned upright
TIER_GAP = 110

_Neighbours = Mapping[Device, set[Device]]


@dataclass(frozen=True, slots=True)
class DeviceBox:
    """The place of one device, or of several hosts. `x` and `y` are its centre."""

    devices: tuple[Device, ...]
    label: str
    x: float
    y: float
    width: float
    height: float
    upright: bool


@dataclass(frozen=True, slots=True)
class DiagramLayout:
    boxes: Mapping[Device, DeviceBox]
    width: float
    height: float


def arrange(
    devices: Iterable[Device], links: Iterable[FabricLink], marked: Collection[Device]
) -> DiagramLayout:
    """Place every device, including the ends of all links. Those in `marked` always get their own box."""
    neighbours: dict[Device, set[Device]] = {device: set() for device in (*devices, *marked)}
    for link in links:
        neighbours.setdefault(link.source, set()).add(link.target)
        neighbours.setdefault(link.target, set()).add(link.source)
    rows = _rows(_tiers(neighbours), neighbours, marked)
    labels = [[_label(cell) for cell in row] for row in rows]
    sizes = [_box_size(row) for row in labels]
    pitches = [width + (2 if upright else 12) for width, _, upright in sizes]
    width = max([MIN_WIDTH, *(len(row) * pitch for row, pitch in zip(rows, pitches, strict=True))])
    height = sum(size[1] for size in sizes) + TIER_GAP * max(len(rows) - 1, 0)

    boxes: dict[Device, DeviceBox] = {}
    bottom = height
    for row, names, (box_width, box_height, upright) in zip(rows, labels, sizes, strict=True):
        for index, (cell, label) in enumerate(zip(row, names, strict=True)):
            x = (index + 0.5) * width / len(row)
            box = DeviceBox(cell, label, x, bottom - box_height / 2, box_width, box_height, upright)
            boxes |= dict.fromkeys(cell, box)
        bottom -= box_height + TIER_GAP
    return DiagramLayout(boxes, width, height)


def _tiers(neighbours: _Neighbours) -> list[list[Device]]:
    """Group the devices by their distance from the nearest host. Unconnected switches come last."""
    tiers, unplaced = [], set(neighbours)
    tier = {device for device in neighbours if device.kind == "host"}
    while unplaced:
        tier = tier or set(unplaced)
        tiers.append(sorted(tier, key=lambda device: (natural_key(device.name), device.kind)))
        unplaced -= tier
        tier = {other for device in tier for other in neighbours[device]} & unplaced
    return tiers


def _rows(
    tiers: list[list[Device]], neighbours: _Neighbours, marked: Collection[Device]
) -> list[list[tuple[Device, ...]]]:
    """Order each tier so that devices are below their switches, and merge the hosts of a large fleet."""
    rows = []
    above: dict[Device, int] = {}
    for tier in reversed(tiers):
        parents = {
            one: frozenset(above[other] for other in neighbours[one] if other in above) for one in tier
        }
        merge = tier[0].kind == "host" and len(tier) > MAX_SINGLE_HOSTS
        cells: dict[object, list[Device]] = defaultdict(list)
        for device in sorted(tier, key=lambda one: fmean(parents[one] or [len(above)])):
            cells[parents[device] if merge and device not in marked else device].append(device)
        rows.append([tuple(cell) for cell in cells.values()])
        above = {device: index for index, cell in enumerate(rows[-1]) for device in cell}
    return rows[::-1]


def _label(cell: tuple[Device, ...]) -> str:
    return f"{len(cell):,} hosts" if len(cell) > 1 else shorten(for_terminal(cell[0].name), MAX_LABEL_CHARS)


def _box_size(labels: list[str]) -> tuple[float, float, bool]:
    """Return the width and height of a tier's boxes, and whether they are upright."""
    length = max(map(len, labels)) * CHAR_WIDTH + 14
    return (length, 26, False) if (length + 12) * len(labels) <= MAX_ROW_WIDTH else (12, length, True)
