"""Choose the nodes, ranks and spares of a job from its Slurm step. Explicit settings always win."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from keepstep.config.parsers import MAX_RANKS
from keepstep.core.text import counted
from keepstep.errors import UsageError
from keepstep.platforms.slurm.allocation import SlurmStep

_ONE_TASK = "start one task per node (--ntasks-per-node=1), and Keepstep starts the ranks"


def has_endpoint(explicit: Mapping[str, str]) -> bool:
    return "rdzv_endpoint" in explicit or "master_addr" in explicit


def is_manual(step: SlurmStep, explicit: Mapping[str, str], settings: Mapping[str, Any]) -> bool:
    """Return whether the user has laid out the job, so that nothing is taken from the step."""
    if "standalone" in explicit or ("nnodes" in explicit and settings["nnodes"].most == 1):
        return True
    if step.tasks_per_node != 1 and "nproc_per_node" in explicit and "nnodes" not in explicit:
        return not has_endpoint(explicit) or len(step.nodes) == 1  # each task starts its own ranks: a sweep
    if len(step.nodes) == 1:  # the step may be one node of a larger job
        return has_endpoint(explicit) or "nnodes" in explicit
    return has_endpoint(explicit) and "nnodes" in explicit


def layout(step: SlurmStep, explicit: Mapping[str, str], settings: Mapping[str, Any]) -> dict[str, str]:
    """Return the text of the settings that the step determines, by key. Raises UsageError."""
    available = len(step.nodes)
    nnodes = min(settings["nnodes"].most, available) if "nnodes" in explicit else available
    if settings["nnodes"].least > available:
        raise UsageError(
            f"--nnodes is {settings['nnodes']}, but this Slurm step has {counted(available, 'node')}: give srun more "
            "nodes, or add --rdzv-endpoint if the others are started separately"
        )
    if "nproc_per_node" in explicit:
        per_node = settings["nproc_per_node"]
    else:
        per_node = _ranks_per_node(step, local_spares=settings["spares"] if available == 1 else 0)
    found = {"nproc_per_node": per_node}
    if available > 1:
        found |= {"nnodes": nnodes, "spares": min((available - nnodes) * per_node, MAX_RANKS)}
        if not has_endpoint(explicit):  # otherwise the node that it names hosts the controller
            found["node_rank"] = step.node_index
    return {key: str(value) for key, value in found.items() if key not in explicit}


def _ranks_per_node(step: SlurmStep, local_spares: int) -> int:
    if step.tasks_per_node is None:
        raise UsageError(f"the nodes of this Slurm step have different numbers of tasks: {_ONE_TASK}")
    if step.tasks_per_node == 1:
        return max(1, step.gpus - local_spares)
    if 0 < step.gpus < step.tasks_per_node:
        raise UsageError(
            f"this Slurm step has {step.tasks_per_node} tasks per node, but a task sees only "
            f"{counted(step.gpus, 'GPU')}: use --gpus-per-node instead of --gpus-per-task, or {_ONE_TASK}"
        )
    return step.tasks_per_node


def binding_warning(step: SlurmStep) -> str | None:
    """Return a warning if Slurm confines the launcher, and so all its workers, to one task's cores."""
    usable = len(os.sched_getaffinity(0))
    if step.tasks_per_node == 1 or usable >= step.cpus:
        return None
    return f"Slurm binds this node's workers to {usable} of its {step.cpus} CPUs: add --cpu-bind=none, or {_ONE_TASK}"
