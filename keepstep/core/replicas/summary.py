"""Summarize the replica table in one log line."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from keepstep.core.replicas.table import DIFFERS, PER_RANK
from keepstep.core.text import counted, name_ranks, numbers, size

_MIN_REPORTED_BYTES = 100_000


def replica_line(table: Mapping[str, Any]) -> tuple[str, str]:
    """Return the summary line and its log level, "warning" if one rank or node holds a shard's only copies."""
    mirrors = table.get("mirrors") or {"mirrored_ranks": (), "local_ranks": ()}
    mirrored = set(mirrors["mirrored_ranks"])
    remote = mirrored.difference(mirrors["local_ranks"])
    exposed = [rank for rank in table["without_twin"] if rank not in mirrored]
    shards, least = table["shard_count"], table["least_copies"]
    one = shards == 1
    records = table["records"]
    # Transparent mode reports only the size of per-rank state. A small one is mostly the current batch.
    has_other_state = not records["tensors"] and records["bytes"] >= _MIN_REPORTED_BYTES
    subject = " of parameters and optimizer state" if has_other_state else ""
    head = f"state: {size(table['bytes'])}{subject} in {shards} shard{'s' * (not one)}"
    parts = [f"{head}, {_copies(table)}" if least >= 2 else head]
    if exposed:
        parts.append(_loss(table, exposed))
    elif least < 2:
        parts.append(_unreplicated(table, table["without_twin"]))
    if mirrors.get("shared_mirrors"):
        parts.append("replicas that share NVLink can fail together, so they have one mirror in host memory")
    elif mirrored:
        parts.append(_mirrored(table["world_size"], mirrors["mirrored_ranks"], mirrors["local_ranks"]))
    level = "warning" if exposed else "info"
    has_alternative = table["nodes"] > 1 or mirrors.get("redundancy") == "local"
    if has_alternative and not set(mirrors["local_ranks"]).isdisjoint(table["without_twin"]):
        parts.append(f"losing such a node would roll all ranks back to {_rollback_target(table)}")
        # A finished job's table has no settings.
        if mirrors.get("redundancy") and not table.get("checkpoints"):
            level = "warning"
            parts[-1] += ", or end the job: set --checkpoint-dir"
    if has_other_state:
        parts.append(
            f"per-rank state: {size(records['bytes'])} of other tensors on a rank, with no known replica"
        )
    elif records["tensors"]:
        count = records["tensors"]
        parts.append(
            f"per-rank state: {counted(count, 'tensor')} and values ({size(records['bytes'])}) "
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
    where = counted(nodes, "node") + (f" in {racks} racks" if racks > 1 else "")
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
