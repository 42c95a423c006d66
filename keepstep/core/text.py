"""Summarize the replica table in one log line, and format sizes and rank lists."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from keepstep.core.replicas.table import DIFFERS, PER_RANK

_UNITS = ("B", "kB", "MB", "GB", "TB", "PB")


def size(count: int) -> str:
    """Format a byte count, for example "1.2 GB"."""
    value, unit = float(count), 0
    while value >= 999.5 and unit < len(_UNITS) - 1:
        value, unit = value / 1000, unit + 1
    return f"{count} B" if unit == 0 else f"{value:.3g} {_UNITS[unit]}"


def counted(count: int, noun: str) -> str:
    """Format a count with its noun: "1 spare", "2 spares"."""
    return f"{count} {noun}{'s' * (count != 1)}"


def numbers(ranks: Sequence[int], most: int = 8, rest: str = "more") -> str:
    """Format ascending ranks as ranges, for example "0-3, 7 and 12 more"."""
    runs: list[list[int]] = []
    for rank in ranks:
        if runs and rank == runs[-1][1] + 1:
            runs[-1][1] = rank
        else:
            runs.append([rank, rank])
    ranges = [str(first) if first == last else f"{first}-{last}" for first, last in runs[:most]]
    left = sum(last - first + 1 for first, last in runs[most:])
    return ", ".join(ranges) + (f" and {left} {rest}" if left else "")


def name_ranks(ranks: Sequence[int]) -> str:
    """Format ascending ranks with their noun: "rank 2", "ranks 0-3"."""
    return f"rank{'s' * (len(ranks) != 1)} {numbers(ranks)}"


def replica_line(table: Mapping[str, Any]) -> tuple[str, str]:
    """Return the summary line and its log level, "warning" if one rank or node holds a shard's only copies."""
    mirrors = table.get("mirrors") or {"mirrored_ranks": (), "local_ranks": ()}
    mirrored = set(mirrors["mirrored_ranks"])
    remote = mirrored.difference(mirrors["local_ranks"])
    exposed = [rank for rank in table["without_twin"] if rank not in mirrored]
    shards, least = table["shard_count"], table["least_copies"]
    one = shards == 1
    head = f"state: {size(table['bytes'])} in {shards} shard{'s' * (not one)}"
    parts = [f"{head}, {_copies(table)}" if least >= 2 else head]
    if exposed:
        parts.append(_loss(table, exposed))
    elif least < 2:
        parts.append(_unreplicated(table, table["without_twin"]))
    if mirrored:
        parts.append(_mirrored(table["world_size"], mirrors["mirrored_ranks"], mirrors["local_ranks"]))
    level = "warning" if exposed else "info"
    records = table["records"]
    if records["tensors"]:
        count = records["tensors"]
        parts.append(
            f"per-rank state: {count} tensor{'s' * (count != 1)} and values ({size(records['bytes'])}) "
            "without a replica, saved in state records"
        )
    colocated = (
        row for row in table["shards"] if len(row["nodes"]) < 2 and not remote.issuperset(row["ranks"])
    )
    if least >= 2 and table["nodes"] > 1 and (alone := next(colocated, None)):
        level = "warning"
        parts.append(
            f"all copies of {alone['place']} (ranks {numbers(alone['ranks'])}) are on node "
            f"{alone['nodes'][0]}: losing that node would roll all ranks back to {_rollback_target(table)}"
        )
    for row in table["parts"]:
        if row["check"] == DIFFERS:
            level = "error"
            parts.append(
                f"{row['part']} of ranks {numbers(row['differing_ranks'])} differ from their replicas "
                "and cannot be used for recovery"
            )
    return "; ".join(parts), level


def _rollback_target(table: Mapping[str, Any]) -> str:
    return "the last checkpoint" if table.get("checkpoints") else "the script's own checkpoint"


def _copies(table: Mapping[str, Any]) -> str:
    least, nodes, shards = table["least_copies"], table["least_nodes"], table["shard_count"]
    most = max((row["copies"] for row in table["shards"]), default=least)
    count = f"{least} live copies" if least == most else f"{least} to {most} live copies"
    subject = "with" if shards == 1 else "every shard has"
    racks = min((len(row["racks"]) for row in table["shards"]), default=0)
    where = f"{nodes} node{'s' * (nodes != 1)}" + (f" in {racks} racks" if racks > 1 else "")
    return f"{subject} {count} on {where}"


def _mirrored(world_size: int, ranks: Sequence[int], local: Sequence[int]) -> str:
    everyone = "every rank" if world_size > 1 else "it"
    who = (
        f"{everyone} is"
        if len(ranks) == world_size
        else f"{name_ranks(ranks)} {'are' if ranks[1:] else 'is'}"
    )
    if not local:
        return f"{who} mirrored on another node"
    own = "in its own node's agent, which is lost with the node"
    return (
        f"{who} mirrored {own}" if len(local) == len(ranks) else f"{who} mirrored, {name_ranks(local)} {own}"
    )


def _unreplicated(table: Mapping[str, Any], ranks: Sequence[int]) -> str:
    if len(ranks) == table["world_size"]:
        return "no rank has a replica" if ranks[1:] else "the only rank has no replica"
    return f"{name_ranks(ranks)} {'have' if ranks[1:] else 'has'} no replica"


def _loss(table: Mapping[str, Any], ranks: Sequence[int]) -> str:
    """Describe the state that has only one copy and no mirror, and the cost of losing it."""
    which = "it" if len(ranks) == 1 else "any rank" if len(ranks) == table["world_size"] else "one of them"
    text = (
        f"{_unreplicated(table, ranks)}: if {which} is lost, all ranks roll back to {_rollback_target(table)}"
    )
    single = [row for row in table["parts"] if row["least_copies"] < 2 and row["part"] != PER_RANK]
    if not single:
        return text
    what = ", ".join(f"{row['part']} {size(row['bytes'])}" for row in single if row["bytes"])
    named = [row for row in table["alone"] if row["kept"] == "nowhere"][:3]
    largest = ", ".join(f"{row['name']} {size(row['bytes'])}" for row in named)
    return f"{text} (one copy only: {what}" + (f"; largest on a rank: {largest})" if largest else ")")
