"""Draw a fabric as SVG, with its suspects marked.

The image has no scripts, style sheets, IDs or external references, so a web page can embed it. Each element
has a tooltip and a class: `device` or `link`, and `suspect`, `alternative` or `silent` if it is marked.
"""

from __future__ import annotations

import math
import re
import textwrap
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass

from keepstep.client.views.network.formatting import name_list
from keepstep.client.views.network.layout import DeviceBox, DiagramLayout, arrange
from keepstep.client.views.network.suspects import component_name
from keepstep.core.network.findings import Component, Device, FabricLink, NetworkFinding, ends_of
from keepstep.escaping import for_html, for_terminal

MARGIN = 24
LINE_HEIGHT = 18
CAPTION_CHAR_WIDTH = 7.9
INK = "#1f2933"
KEY = (
    "Red: suspect, with an arrow for the direction. Dashed orange: cannot be told apart from a suspect. "
    "Dotted box: host that does not report."
)


@dataclass(frozen=True, slots=True)
class _Mark:
    """A style. Marks differ in their lines too, not only in colour."""

    name: str
    stroke: str
    fill: str
    ink: str = INK
    dashes: str = "none"


_PLAIN = _Mark("", "#7b8794", "#eef2f6")
_SILENT = _Mark("silent", "#7b8794", "#ffffff", "#7b8794", "1 3")
_SUSPECT = _Mark("suspect", "#c81e1e", "#c81e1e", "#ffffff")
_ALTERNATIVE = _Mark("alternative", "#c76a00", "#ffe9c7", dashes="6 3")


def fabric_svg(
    devices: Iterable[Device],
    links: Collection[FabricLink],
    findings: Sequence[NetworkFinding],
    *,
    silent: Collection[str] = (),
    caption: Sequence[str],
) -> str:
    """Return an SVG document of the fabric.

    Args:
        findings: The suspects, which are numbered from 1.
        silent: The names of the hosts that do not report.
        caption: Lines of text above the drawing. The first is the title.
    """
    marks: dict[Component, _Mark] = {Device(host, "host"): _SILENT for host in silent}
    marks |= {other: _ALTERNATIVE for finding in findings for other in finding.alternatives}
    marks |= {finding.component: _SUSPECT for finding in findings}
    marked_links = [one for one in marks if isinstance(one, FabricLink)]
    marked_devices = {end for one in marks for end in ends_of(one)}
    layout = arrange(devices, [*links, *marked_links], marked_devices)

    lines = _wrap(caption, layout.width)
    key = _wrap([KEY], layout.width) if marks else []
    top = 2 * MARGIN + LINE_HEIGHT * len(lines)
    width = layout.width + 2 * MARGIN
    height = top + layout.height + 2 * MARGIN + LINE_HEIGHT * len(key)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width:.0f}" height="{height:.0f}" '
        f'viewBox="0 0 {width:.0f} {height:.0f}" role="img" font-family="monospace" font-size="11">',
        f"<title>{_text(caption[0])}</title>",
        '<rect width="100%" height="100%" fill="#ffffff"/>',
        *_paragraph(lines, MARGIN, 13),
        f'<g transform="translate({MARGIN} {top})">',
        *_cables(links, layout),
        *(_box(box, marks.get(box.devices[0], _PLAIN)) for box in dict.fromkeys(layout.boxes.values())),
        *(_arrow(link, layout, marks[link]) for link in marked_links),
        *_badges(findings, layout),
        "</g>",
        *_paragraph(key, top + layout.height + MARGIN, 11),
        "</svg>",
    ]
    return "\n".join(parts) + "\n"


def _text(text: str) -> str:
    """Escape text for XML, which also forbids two characters that HTML allows."""
    return re.sub("[\ufffe\uffff]", "\ufffd", for_html(text))


def _wrap(lines: Iterable[str], width: float) -> list[str]:
    columns = int(width / CAPTION_CHAR_WIDTH)
    return [
        part
        for line in lines
        for part in textwrap.wrap(
            for_terminal(line), columns, subsequent_indent="   ", break_on_hyphens=False
        )
    ]


def _paragraph(lines: Sequence[str], top: float, size: int) -> Iterator[str]:
    for index, line in enumerate(lines):
        yield (
            f'<text x="{MARGIN}" y="{top + size + index * LINE_HEIGHT:.0f}" font-size="{size}" fill="{INK}" '
            f'xml:space="preserve">{_text(line)}</text>'
        )


_Point = tuple[float, float]


def _curve(source: DeviceBox, target: DeviceBox, bend: float) -> tuple[_Point, _Point, _Point]:
    """Return the start, control point and end of a line between two boxes.

    A line within a tier arches over it. `bend` moves the middle sideways, to separate the two directions.
    """
    rises = target.y < source.y
    start = (source.x, source.y + source.height / (-2 if target.y <= source.y else 2))
    end = (target.x, target.y + target.height / (2 if rises else -2))
    dx, dy = end[0] - start[0], end[1] - start[1]
    length = math.hypot(dx, dy) or 1.0
    arch = 40 if source.y == target.y else 0
    middle = (start[0] + dx / 2 - bend * dy / length, start[1] + dy / 2 + bend * dx / length - arch)
    return start, middle, end


def _path(points: tuple[_Point, _Point, _Point]) -> str:
    start, middle, end = (f"{x:.1f} {y:.1f}" for x, y in points)
    return f"M{start}Q{middle} {end}"


def _cables(links: Iterable[FabricLink], layout: DiagramLayout) -> Iterator[str]:
    """Draw one line for all links between two boxes, fainter the more there are."""
    cables = {
        frozenset(ends): ends
        for link in sorted(links)
        for ends in [(layout.boxes[link.source], layout.boxes[link.target])]
    }
    opacity = min(1.0, max(0.15, 9 / math.sqrt(len(cables) or 1)))
    yield f'<g fill="none" stroke="#9aa5b1" stroke-opacity="{opacity:.2f}">'
    for source, target in cables.values():
        title = _text(f"{source.label} - {target.label}")
        yield f'<path class="link" d="{_path(_curve(source, target, 0))}"><title>{title}</title></path>'
    yield "</g>"


def _link_curve(link: FabricLink, layout: DiagramLayout) -> tuple[_Point, _Point, _Point]:
    return _curve(layout.boxes[link.source], layout.boxes[link.target], 22)


def _arrow(link: FabricLink, layout: DiagramLayout, mark: _Mark) -> str:
    points = _link_curve(link, layout)
    (x0, y0), (x, y) = points[1:]
    angle = math.degrees(math.atan2(y - y0, x - x0))
    return (
        f'<g class="link {mark.name}"><title>{_text(component_name(link))}</title>'
        f'<path d="{_path(points)}" fill="none" stroke="{mark.stroke}" stroke-dasharray="{mark.dashes}" '
        f'stroke-width="{3 if mark is _SUSPECT else 2}"/>'
        f'<path d="M2 0L-13 -6V6Z" fill="{mark.stroke}" '
        f'transform="translate({x:.1f} {y:.1f}) rotate({angle:.0f})"/></g>'
    )


def _box(box: DeviceBox, mark: _Mark) -> str:
    first = box.devices[0]
    title = name_list(one.name for one in box.devices) if len(box.devices) > 1 else component_name(first)
    turn = " rotate(-90)" if box.upright else ""
    length, thickness = (box.height, box.width) if box.upright else (box.width, box.height)
    return (
        f'<g class="{f"device {mark.name}".strip()}" transform="translate({box.x:.1f} {box.y:.1f}){turn}">'
        f"<title>{_text(title)}</title>"
        f'<rect x="{-length / 2:.1f}" y="{-thickness / 2:.1f}" width="{length:.1f}" height="{thickness:.1f}" '
        f'rx="{1 if first.kind == "host" else 7}" fill="{mark.fill}" stroke="{mark.stroke}" '
        f'stroke-dasharray="{mark.dashes}"/>'
        f'<text y="3.7" text-anchor="middle" fill="{mark.ink}">{_text(box.label)}</text></g>'
    )


def _badges(findings: Sequence[NetworkFinding], layout: DiagramLayout) -> Iterator[str]:
    """Number the suspects. Several findings of one component share a badge."""
    numbers: dict[Component, list[str]] = {}
    for number, finding in enumerate(findings, 1):
        numbers.setdefault(finding.component, []).append(str(number))
    for component, own in numbers.items():
        if isinstance(component, FabricLink):
            start, middle, end = _link_curve(component, layout)
            x, y = ((start[axis] + 2 * middle[axis] + end[axis]) / 4 for axis in (0, 1))
        else:
            box = layout.boxes[component]
            x, y = box.x, box.y - box.height / 2 - 9
        label = ",".join(own)
        width = 11 + 7 * len(label)
        yield (
            f'<g transform="translate({x:.1f} {y:.1f})"><rect x="{-width / 2}" y="-9" width="{width}" '
            f'height="18" rx="9" fill="#ffffff" stroke="{_SUSPECT.stroke}" stroke-width="2"/>'
            f'<text y="4" text-anchor="middle" font-weight="bold" fill="{INK}">{label}</text></g>'
        )
