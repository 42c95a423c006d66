"""Slurm's variables that describe a whole job or step, and their values for a job with fewer nodes."""

from __future__ import annotations

import itertools
import re
from collections.abc import Mapping, Sequence

from keepstep.inputs.hostlist import HostlistError, abbreviate, expand
from keepstep.platforms.slurm.allocation import MAX_NODES

# Names are listed, because the others describe a machine (SLURM_JOB_GPUS, SLURM_TMPDIR) or are secret (SLURM_JWT).
JOB_NAME = re.compile(
    r"SLURM_(JOBID|RESTART_COUNT|SUBMIT_(DIR|HOST)|ARRAY_.*|GPUS|JOB_(ID|NAME|ACCOUNT|PARTITION|QOS|RESERVATION"
    r"|DEPENDENCY|START_TIME|END_TIME|NODELIST|NUM_NODES|CPUS_PER_NODE((_PACK|_HET)_GROUP_0)?))"
)
STEP_NAME = re.compile(
    r"SLURM_(NNODES|NODELIST|NTASKS|NPROCS|N?TASKS_PER_NODE|CPUS_PER_TASK|GPUS_PER_(NODE|TASK)|LOCALID|STEPID"
    r"|STEP_(ID|NODELIST|NUM_NODES|NUM_TASKS|TASKS_PER_NODE))"
)
INDEX_NAMES = ("SLURM_NODEID", "SLURM_PROCID", "SLURM_GTIDS")
_REPEATED_COUNT = re.compile(r"([0-9]{1,6})(?:\(x([0-9]{1,6})\))?")


def step_of_batch_job(nodelist: str, nodes: int) -> dict[str, str]:
    """Return the variables of a step with one task on each node of an allocation, apart from its ids."""
    counts = ("SLURM_NNODES", "SLURM_NTASKS", "SLURM_NPROCS", "SLURM_STEP_NUM_NODES", "SLURM_STEP_NUM_TASKS")
    return {
        **dict.fromkeys(counts, str(nodes)),
        **dict.fromkeys(("SLURM_TASKS_PER_NODE", "SLURM_STEP_TASKS_PER_NODE"), _format_counts([1] * nodes)),
        "SLURM_STEP_NODELIST": nodelist,
    }


def allocated_nodes(variables: Mapping[str, str]) -> list[str]:
    return _names(variables.get("SLURM_JOB_NODELIST", ""))


def with_first_nodes(variables: Mapping[str, str], count: int) -> dict[str, str]:
    """Return `variables` as if the step's nodes after the first `count` had never been allocated.

    A value that matches neither the step nor the allocation was set by the user, and stays.
    """
    result = dict(variables)
    step = _names(variables.get("SLURM_STEP_NODELIST", ""))
    allocation = allocated_nodes(variables)
    if not (removed := set(step[count:])):
        return result
    remaining = [name for name in allocation if name not in removed]

    def change(names: Sequence[str], old: object, new: object) -> None:
        result.update({name: str(new) for name in names if variables.get(name) == str(old)})

    for name in ("SLURM_NODELIST", "SLURM_JOB_NODELIST", "SLURM_STEP_NODELIST"):
        if kept := [node for node in _names(variables.get(name, "")) if node not in removed]:
            short = abbreviate(kept)
            result[name] = short if _names(short) == kept else ",".join(kept)
    # Depending on Slurm's release, these two count the nodes of the step or those of the allocation.
    node_counts = ("SLURM_NNODES", "SLURM_JOB_NUM_NODES")
    change((*node_counts, "SLURM_STEP_NUM_NODES"), len(step), count)
    change(node_counts, len(allocation), len(remaining))
    if tasks := _counts(variables.get("SLURM_STEP_TASKS_PER_NODE", "")):
        change(("SLURM_NTASKS", "SLURM_NPROCS", "SLURM_STEP_NUM_TASKS"), sum(tasks), sum(tasks[:count]))
        per_node = ("SLURM_TASKS_PER_NODE", "SLURM_STEP_TASKS_PER_NODE")
        change(per_node, _format_counts(tasks), _format_counts(tasks[:count]))
    if not allocation:
        return result
    if len(cpus := _counts(variables.get("SLURM_JOB_CPUS_PER_NODE", ""))) == len(allocation):
        kept_cpus = [number for node, number in zip(allocation, cpus, strict=True) if node not in removed]
        aliases = [f"SLURM_JOB_CPUS_PER_NODE{suffix}" for suffix in ("", "_PACK_GROUP_0", "_HET_GROUP_0")]
        change(aliases, variables["SLURM_JOB_CPUS_PER_NODE"], _format_counts(kept_cpus))
    if gpus := re.fullmatch(r"([^:]*:|)([0-9]{1,9})", variables.get("SLURM_GPUS", "")):
        result["SLURM_GPUS"] = f"{gpus[1]}{int(gpus[2]) * len(remaining) // len(allocation)}"
    return result


def _names(nodelist: str) -> list[str]:
    """Expand a node list. A malformed one has no names."""
    try:
        return expand(nodelist, MAX_NODES)
    except HostlistError:
        return []


def _counts(text: str) -> list[int]:
    """Expand a list such as 2(x3),1. A malformed one has no counts."""
    counts: list[int] = []
    for part in text.split(","):
        if len(counts) > MAX_NODES or (found := _REPEATED_COUNT.fullmatch(part)) is None:
            return []
        counts += [int(found[1])] * int(found[2] or 1)
    return counts


def _format_counts(counts: Sequence[int]) -> str:
    runs = ((count, len(list(equal))) for count, equal in itertools.groupby(counts))
    return ",".join(f"{count}(x{repeats})" if repeats > 1 else str(count) for count, repeats in runs)
