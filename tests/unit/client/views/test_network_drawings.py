"""The heat map and the SVG show the right hosts and links, at any size."""

from __future__ import annotations

import itertools
from xml.etree import ElementTree

import pytest
from rich.cells import cell_len

from keepstep.client.network import Fabric, coverage
from keepstep.client.views.network.diagnosis import diagnosis_svg
from keepstep.client.views.network.formatting import duration, percent
from keepstep.client.views.network.heatmap import heat_map
from keepstep.client.views.network.layout import arrange
from keepstep.client.views.network.matrix import MEASURES
from tests.support.net_documents import documents, finding, link

LOSS = MEASURES["loss"].scale


def test_figures_never_round_to_a_misleading_value() -> None:
    assert [percent(one) for one in (0, 2e-5, 0.9999, 1, None)] == ["0%", "0.002%", "99.9%", "100%", "-"]
    assert [duration(one) for one in (0, 999.6, -41_300, 2.5e9)] == ["0 ns", "1 us", "-41.3 us", "2.50 s"]


def test_heat_map_separates_direction_unprobed_and_unknown() -> None:
    values = {("a", "b"): 0.02, ("b", "a"): 0.0, ("c", "a"): None}
    rows = [line.plain.split() for line in heat_map(["a", "b", "c"], values, LOSS, 80)[1:4]]
    assert rows == [["1", "a", ".", "6", "."], ["2", "b", "0", ".", "."], ["3", "c", "?", ".", "."]]


@pytest.mark.parametrize("width", [20, 40, 80, 200])
@pytest.mark.parametrize("count", [2, 30, 1024])
def test_heat_map_fits_and_keeps_a_single_bad_pair(count: int, width: int) -> None:
    hosts = [f"节点-with-a-very-long-host-name-{n}" for n in range(count)]
    values = dict.fromkeys(itertools.pairwise(hosts), 0.0) | {(hosts[-1], hosts[0]): 1.0}
    lines = [line.plain for line in heat_map(hosts, values, LOSS, width)]
    grid = lines[1 : lines.index("")]
    assert len({cell_len(line) for line in grid}) == 1 and cell_len(grid[0]) <= width
    cells = ["".join(line.split()[2:]) for line in grid]
    assert cells[-1][0] == "9" and "".join(cells).count("9") == 1


@pytest.mark.parametrize(("hosts", "leaves", "spines"), [(4, 2, 2), (128, 16, 8), (1024, 32, 16)])
def test_layout_has_tiers_without_overlaps(hosts: int, leaves: int, spines: int) -> None:
    fabric = Fabric(documents(hosts, leaves, spines)["diagnosis"])
    layout = arrange(fabric.devices, fabric.links, fabric.devices[1:2])
    y = {device.name: box.y for device, box in layout.boxes.items()}
    assert y["spine1"] < y["leaf0"] == y["leaf1"] < y["node0"] and layout.width < 2000
    assert layout.boxes[fabric.devices[1]].label == "node1"
    boxes = sorted(set(layout.boxes.values()), key=lambda box: (box.y, box.x))
    assert all(a.y != b.y or b.x - a.x >= a.width for a, b in itertools.pairwise(boxes))


def drawing(by_name: dict) -> ElementTree.Element:
    document = by_name["diagnosis"] | {"live": True, "coverage": coverage(by_name["matrix"])}
    return ElementTree.fromstring(diagnosis_svg(document).encode())


def titles(root: ElementTree.Element, classes: str) -> list[str | None]:
    return [element[0].text for element in root.iter() if element.get("class") == classes]


def test_svg_marks_suspects_alternatives_and_silent_hosts() -> None:
    by_name = documents(128, 16, 8)
    by_name["diagnosis"]["findings"] = [
        finding(link("node1", "leaf0"), alternatives=[link("leaf0", "spine0")]),
        finding({"kind": "switch", "name": "spine5"}),
    ]
    by_name["diagnosis"]["hosts"][3]["status"] = "silent"
    root = drawing(by_name)
    assert titles(root, "link suspect") == ["link node1 -> leaf0"]
    assert titles(root, "link alternative") == ["link leaf0 -> spine0"]
    assert titles(root, "device suspect") == ["switch spine5"]
    assert titles(root, "device silent") == ["host node3"]
    assert len(titles(root, "link")) == 128 + 16 * 8


def test_svg_keeps_names_as_text() -> None:
    names = ['"><script>x</script>', "a&b\x1b[2J\n", "\uffff\udc80"]
    by_name = documents(names)
    by_name["diagnosis"]["findings"] = [finding(link(name, "gone")) for name in names]
    root = drawing(by_name)
    assert {one.tag.partition("}")[2] for one in root.iter()} == {"svg", "title", "rect", "text", "g", "path"}
    assert f"host {names[0]}" in titles(root, "device")
