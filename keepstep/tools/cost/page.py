"""Render the analysis as a self-contained HTML page, without scripts or external resources."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterable, Sequence

from keepstep.escaping import for_html
from keepstep.tools.cost.analysis import CostAnalysis
from keepstep.tools.cost.tables import CostTable, describe_inputs, tables, text_sections

_STYLE = """
body { font: 15px/1.5 system-ui, sans-serif; color: #222; max-width: 62rem; margin: 2rem auto; padding: 0 1rem }
h1 { font-size: 1.5rem } h2 { font-size: 1.1rem; margin-top: 2rem }
table { border-collapse: collapse; width: 100% }
th, td { text-align: right; padding: .3rem .6rem; border-bottom: 1px solid #ddd; font-variant-numeric: tabular-nums }
th:first-child, td:first-child { text-align: left }
img { width: 100% } p { margin: .3rem 0 }
"""


def page(analysis: CostAnalysis, picture: bytes) -> str:
    """Return the page's HTML. `picture` is the chart as PNG data."""
    parts = [
        "<!doctype html>",
        '<html lang="en"><head><meta charset="utf-8"><meta name="viewport" content="width=device-width">',
        f"<title>What failures cost</title><style>{_STYLE}</style></head><body>",
        "<h1>What failures cost</h1>",
        *(f"<p>{for_html(sentence)}</p>" for sentence in describe_inputs(analysis)),
        f'<img alt="Cost of each strategy" src="data:image/png;base64,{b64encode(picture).decode("ascii")}">',
    ]
    for table in tables(analysis):
        parts += [f"<h2>{for_html(table.title)}</h2>", _table(table)]
    for title, sentences in text_sections(analysis):
        parts += [f"<h2>{for_html(title)}</h2>", _list(sentences)]
    parts.append("</body></html>")
    return "\n".join(parts) + "\n"


def _table(table: CostTable) -> str:
    head = "".join(f"<th>{for_html(name)}</th>" for name in table.columns)
    return f"<table><tr>{head}</tr>{''.join(map(_row, table.rows))}</table>"


def _row(cells: Sequence[str]) -> str:
    return f"<tr>{''.join(f'<td>{for_html(cell)}</td>' for cell in cells)}</tr>"


def _list(sentences: Iterable[str]) -> str:
    return f"<ul>{''.join(f'<li>{for_html(sentence)}</li>' for sentence in sentences)}</ul>"
