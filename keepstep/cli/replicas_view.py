"""The tables that `keepstep replicas` prints."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from rich import box

from keepstep.client.views.console import Console, Table
from keepstep.core.replicas.table import PER_RANK
from keepstep.core.text import numbers, size

MAX_ROWS = 16


def show(table: Mapping[str, Any]) -> None:
    """Print the summary line, then tables of the parts, the shards, the mirrors and the state without a replica."""
    console = Console()
    console.print(table["line"])
    if not table["complete"]:
        return
    console.print()
    console.print(_parts(table))
    console.print(_shards(table))
    mirrored = [row for row in table.get("ranks", ()) if row["mirror"] != "none"]
    if mirrored:
        console.print(_mirrors(table["mirrors"], mirrored))
    if table["alone"]:
        console.print(_unreplicated(table))


def _table(title: str, columns: Sequence[tuple[str, str]]) -> Table:
    table = Table(
        title=title, title_justify="left", title_style="bold", caption_justify="left", box=box.SIMPLE_HEAD,
        pad_edge=False,
    )  # fmt: skip
    for name, justify in columns:
        table.add_column(name, justify=justify)
    return table


def _parts(table: Mapping[str, Any]) -> Table:
    drawn = _table(
        "by part",
        [("part", "left"), ("tensors", "right"), ("bytes", "right"), ("types", "left"), ("pieces", "right"),
         ("copies", "right"), ("hashes", "left")],
    )  # fmt: skip
    for row in table["parts"]:
        least, most = row["least_copies"], row["most_copies"]
        types = ", ".join(sorted(row["dtypes"], key=lambda name: -row["dtypes"][name]))
        copies = str(least) if least == most else f"{least} to {most}"
        drawn.add_row(
            row["part"], str(row["tensors"]), size(row["bytes"]), types, str(row["pieces"]), copies,
            "in state records" if row["part"] == PER_RANK else row["check"],
        )  # fmt: skip
    return drawn


def _shards(table: Mapping[str, Any]) -> Table:
    drawn = _table(
        f"by shard, in generation {table['generation']}",
        [("ranks", "left"), ("copies", "right"), ("bytes", "right"), ("nodes", "left"), ("hashes", "left"),
         ("what", "left")],
    )  # fmt: skip
    for row in table["shards"][:MAX_ROWS]:
        more = len(row["nodes"]) - 4
        where = ", ".join(row["nodes"][:4]) + (f" and {more} more" if more > 0 else "")
        if row["racks"]:
            where += f" (rack {', '.join(row['racks'][:4])})"
        drawn.add_row(
            numbers(row["ranks"]), str(row["copies"]), size(row["bytes"]), where, row["check"], row["place"]
        )
    left = table["shard_count"] - min(MAX_ROWS, len(table["shards"]))
    if left:
        drawn.caption = f"and {left} more shards (--json shows them)"
    return drawn


def _mirrors(summary: Mapping[str, Any], rows: Sequence[Mapping[str, Any]]) -> Table:
    """Draw the mirrors, with the uncovered ranks first."""
    drawn = _table(
        "mirrors",
        [("rank", "right"), ("runs on", "left"), ("mirror on", "left"), ("memory", "right"), ("per step", "right"),
         ("coverage", "left")],
    )  # fmt: skip
    for row in sorted(rows, key=lambda row: row["mirror"] == "covered")[:MAX_ROWS]:
        note = f"still on {row['covered_on']}" if row["covered_on"] not in (None, row["mirror_node"]) else ""
        note = row["mirror_reason"] or note
        if (owner := row.get("mirror_owner")) is not None:
            note = f"by the mirror of rank {owner}"
        if row["covered_on"] and row["rank"] in summary["local_ranks"]:
            note = "; ".join(filter(None, ("except for a lost host", note)))
        sizes = (size(row[key]) if row[key] else "" for key in ("mirror_bytes", "step_bytes"))
        drawn.add_row(
            str(row["rank"]), row["node"] or "", row["mirror_node"] or "", *sizes,
            row["mirror"] + (f" ({note})" if note else ""),
        )  # fmt: skip
    left = len({*summary["mirrored_ranks"], *summary["uncovered_ranks"]}) - min(MAX_ROWS, len(rows))
    if left:
        drawn.caption = f"and {left} more ranks (--json shows them)"
    return drawn


def _unreplicated(table: Mapping[str, Any]) -> Table:
    drawn = _table(
        "without a replica",
        [("bytes per rank", "right"), ("ranks", "right"), ("backed up by", "left"), ("part", "left"), ("name", "left")],
    )  # fmt: skip
    mirrored = set(table["mirrors"]["mirrored_ranks"]) if "mirrors" in table else set()
    shards_kept = "mirrors" if mirrored and mirrored.issuperset(table["without_twin"]) else "nothing"
    for row in table["alone"][:MAX_ROWS]:
        kept = "state records" if row["kept"] == "records" else shards_kept
        drawn.add_row(size(row["bytes"]), str(row["ranks"]), kept, row["part"], row["name"])
    left = table["alone_left_out"] + max(0, len(table["alone"]) - MAX_ROWS)
    if left:
        drawn.caption = f"and {left} more"
    return drawn
