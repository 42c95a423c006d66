"""Collect the ranks' state descriptions into the replica table, and log and serve it.

The summary is logged when all ranks have described their state, and again after each recovery.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from keepstep.core.events import FingerprintTaken, StateDescribed
from keepstep.core.job.protection.mirror_table import coverage, mirror_summary
from keepstep.core.replicas.summary import replica_line
from keepstep.core.replicas.table import MAX_ROWS, Holder, ReplicaTable
from keepstep.core.state.job_config import JobConfig
from keepstep.core.state.job_state import JobState
from keepstep.core.state.protection.mirrors import ABOUT as MIRRORS_NOTE
from keepstep.core.state.protection.mirrors import Mirrors, MirrorState, owners_in

ABOUT = "state"  # `about` value of the ledger note that stores the table


def state_described(state: JobState, event: StateDescribed) -> bool:
    """Record one rank's description. If it completes the table, persist the table and return True."""
    if not state.is_member(event.worker) or state.rank_of(event.worker) != event.rank:
        return False
    if event.uses_gpu and not state.protection.uses_gpus:
        state.note_gpu_use()
        state.persist("note", {"about": "uses_gpus"})
    if event.shard:  # a replacement sends no fingerprint, and its predecessor may not have either
        state.protection.shards[event.rank] = event.shard
    if not state.protection.replicas.describe(event):
        return False
    state.persist("note", {"about": ABOUT, **state.protection.replicas.body()})
    return True


def fingerprint_seen(state: JobState, event: FingerprintTaken) -> None:
    """Record one rank's digests, to be compared when all ranks are described."""
    if state.rank_of(event.worker) == event.rank:
        state.protection.replicas.fingerprint(event)


def log_replicas(state: JobState) -> None:
    """Log the table's summary, unless the table is incomplete or the job is restarting."""
    if state.protection.replicas.complete and not state.lifecycle.restarting:
        text, level = replica_line(
            _table(state.protection.replicas, holders(state), state.mirrors.by_rank, state.config)
        )
        state.log(text, level, brief="" if level == "info" else None)


def holders(state: JobState) -> dict[int, Holder]:
    """Map each rank to the live worker that holds its state, excluding replacements still receiving it."""
    if state.lifecycle.restarting or state.newest is None:
        return {}
    incident, found = state.incident, {}
    replacements = {} if incident is None else incident.replacements
    for rank, number in enumerate(state.newest.ranks):
        worker = state.members.workers.get(number)
        receiving = replacements.get(rank) == number and number not in state.progress.resumed
        if worker is not None and (worker.active or worker.finished) and not receiving:
            found[rank] = Holder(number, worker.node, _rack(state, worker.node))
    return found


def _rack(state: JobState, node: str) -> str:
    facts = state.nodes.get(node)
    return "" if facts is None else facts.labels.get("rack", "")


def replicas(state: JobState) -> dict[str, Any]:
    """Return what `keepstep replicas` shows for a running job."""
    generation = None if state.newest is None else state.newest.number
    backups = (state.protection.backup_nodes, state.protection.second_backup_nodes)
    return table_with_summary(
        state.protection.replicas, holders(state), generation, state.mirrors.by_rank, state.config, backups
    )


def _table(
    replica_table: ReplicaTable,
    held_by: Mapping[int, Holder],
    mirrors: Mapping[int, MirrorState],
    config: JobConfig | None,
) -> dict[str, Any]:
    nodes = {rank: holder.node for rank, holder in held_by.items()}
    return {
        **replica_table.table(held_by),
        "mirrors": mirror_summary(mirrors, nodes, config.redundancy if config else None),
        "checkpoints": config.checkpoints is not None if config else None,
    }


def _rank_row(
    rank: int,
    holder: Holder | None,
    mirrors: Mapping[int, MirrorState],
    owner: int | None,
    backups: Sequence[Mapping[str, str]],
) -> dict[str, Any]:
    """Describe where a rank runs, and where its mirror and the backups of its per-rank state are.

    Args:
        owner: The replica whose mirror it shares, if any. Only that one's row has the mirror's costs.
    """
    node = holder.node if holder else None
    mirror = mirrors.get(rank if owner is None else owner)
    place = mirror or MirrorState()
    facts = mirrors.get(rank) or MirrorState()
    return {
        "rank": rank,
        "worker": holder.worker if holder else None,
        "node": node,
        "backup_nodes": [found[node] for found in backups if node is not None and node in found],
        "mirror": coverage(mirror),
        "mirror_node": place.node or None,
        "covered_on": place.covered_on or None,
        "mirror_owner": owner,
        "mirror_reason": facts.reason,
        "mirror_bytes": facts.memory_bytes,
        "step_bytes": facts.step_bytes,
    }


def table_with_summary(
    replica_table: ReplicaTable,
    held_by: Mapping[int, Holder],
    generation: int | None,
    mirrors: Mapping[int, MirrorState] | None = None,
    config: JobConfig | None = None,
    backups: Sequence[Mapping[str, str]] = (),
) -> dict[str, Any]:
    """Return the table with its summary line, which reports progress while the table is incomplete."""
    mirrors = mirrors or {}
    table = _table(replica_table, held_by, mirrors, config)
    shown: Sequence[int] = range(replica_table.world_size)
    if len(shown) > MAX_ROWS:
        shown = sorted([*dict.fromkeys([*table["mirrors"]["uncovered_ranks"], *range(MAX_ROWS)])][:MAX_ROWS])
    owners = owners_in(mirrors)
    table["ranks"] = [
        _rank_row(rank, held_by.get(rank), mirrors, owners.get(rank), backups) for rank in shown
    ]
    table["ranks_left_out"] = replica_table.world_size - len(shown)
    line = (
        replica_line(table)[0]
        if replica_table.complete
        else f"not known yet: {table['described_ranks']} of {replica_table.world_size} ranks have made two updates"
    )
    return {"generation": generation, "line": line, **table}


def past_replicas(entries: Iterable[tuple[str, Mapping[str, Any]]]) -> dict[str, Any]:
    """Return the table of a finished job's last generation from its ledger's (kind, body) pairs, oldest
    first.
    """
    replica_table, ranks, places, racks = ReplicaTable(0), [], {}, {}
    number: int | None = None
    mirrors = Mirrors()
    for kind, body in entries:
        if kind == "job":
            replica_table = ReplicaTable(int(body["world_size"]))
        elif kind == "generation":
            number, ranks = int(body["number"]), [int(worker) for worker in body["ranks"]]
            if body["fresh"]:
                replica_table, mirrors = ReplicaTable(len(ranks)), Mirrors()
        elif kind == "note" and body.get("about") == MIRRORS_NOTE:
            mirrors.restore(body)
        elif kind == "note" and body.get("about") == ABOUT:
            replica_table = ReplicaTable.load(body)
        elif kind == "note" and body.get("about") == "worker":
            places[int(body["worker"])] = str(body["node"])
        elif kind == "note" and body.get("about") == "node":
            racks[str(body["node"])] = str((body.get("labels") or {}).get("rack", ""))
    held_by = {}
    for rank, worker in enumerate(ranks):
        node = places.get(worker, "")
        held_by[rank] = Holder(worker, node, racks.get(node, ""))
    return table_with_summary(replica_table, held_by, number, mirrors.by_rank)
