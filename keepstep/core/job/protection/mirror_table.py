"""Summarize a job's mirrors for `keepstep replicas` and the log."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from keepstep.core.state.protection.mirrors import MirrorState, owners_in
from keepstep.core.text import counted, size


def mirror_summary(
    mirrors: Mapping[int, MirrorState], nodes: Mapping[int, str], redundancy: str | None
) -> dict[str, Any]:
    """Return coverage and cost as JSON data. `nodes` maps ranks to the nodes that run them."""
    assigned = {rank: mirror for rank, mirror in sorted(mirrors.items()) if mirror.node}
    memory: Counter[str] = Counter()
    for mirror in assigned.values():
        memory[mirror.node] += mirror.memory_bytes
    owners = owners_in(mirrors)
    local = [
        rank for rank, mirror in assigned.items() if (mirror.covered_on or mirror.node) == nodes.get(rank)
    ]
    return {
        "redundancy": redundancy,
        "mirrored_ranks": sorted([*assigned, *owners]),
        "shared_mirrors": len(set(owners.values())),
        "uncovered_ranks": sorted(rank for rank, mirror in mirrors.items() if not mirror.covered_on),
        "local_ranks": lost_with_host(mirrors, local, nodes.get),
        "nodes": len(memory),
        "memory_bytes": memory.total(),
        "node_memory_bytes": max(memory.values(), default=0),
        "step_bytes": max((mirror.step_bytes for mirror in assigned.values()), default=0),
        "interval": max((mirror.interval for mirror in assigned.values()), default=0),
    }


def lost_with_host(
    mirrors: Mapping[int, MirrorState], local: Iterable[int], node_of: Callable[[int], str | None]
) -> list[int]:
    """Return the ranks that rely on the `local` ranks' mirrors, without those that have a replica on another node."""
    found: set[int] = set()
    for owner in local:
        replicas = mirrors[owner].shared_with
        if all(node_of(rank) == node_of(owner) for rank in replicas):
            found.update((owner, *(rank for rank in replicas if rank not in mirrors)))
        elif mirrors[owner].required:
            found.add(owner)
    return sorted(found)


def coverage(mirror: MirrorState | None) -> str:
    """Return "none" if a rank needs no mirror, else "covered", "building", "unreachable" or "unavailable"."""
    if mirror is None:
        return "none"
    if mirror.covered_on:
        return "covered"
    if not mirror.node:
        return "unavailable"
    return "unreachable" if mirror.failure == "unreachable" else "building"


def cost_line(summary: Mapping[str, Any]) -> str:
    """Describe the memory and traffic of the mirrors."""
    interval = summary["interval"]
    content = "a full snapshot" if interval == 1 else f"the gradients and 1/{interval} of the state"
    ranks = counted(len(summary["mirrored_ranks"]), "rank")
    if shared := summary["shared_mirrors"]:
        ranks += f" with {counted(shared, 'shared mirror')}"
    return (
        f"mirrors: {ranks} on {counted(summary['nodes'], 'node')}, "
        f"up to {size(summary['node_memory_bytes'])} of host memory per node; "
        f"up to {size(summary['step_bytes'])} per rank and step" + (f" ({content})" if interval else "")
    )
