"""The scheduler's variables as ranks see them: those of the same job without spares, on whichever node.

The first node records them in the job's spec. Each agent lays them over its own, for the job's current size.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field

from keepstep.errors import UsageError
from keepstep.platforms.slurm import variables as slurm
from keepstep.platforms.slurm.allocation import SlurmStep, current_step, node_names

SCHEDULER_VARIABLE = "KEEPSTEP_SCHEDULER_VARIABLES"  # holds `SchedulerVariables.encode()`
# Those of Kubernetes, Kubeflow and AWS Batch.
_INDEX_NAMES = ("JOB_COMPLETION_INDEX", "PET_NODE_RANK", "NODE_RANK", "AWS_BATCH_JOB_NODE_INDEX")
_COUNT_NAMES = ("PET_NNODES", "AWS_BATCH_JOB_NUM_NODES")


@dataclass(frozen=True, slots=True, kw_only=True)
class SchedulerVariables:
    """The variables of one job.

    Attributes:
        shared: The values that are equal for all ranks, as the scheduler has set them.
        strides: The variables that number the nodes. A rank's value is its GROUP_RANK times the stride.
        owns_nodes: Whether all nodes that `shared` counts are this job's, so that those without ranks are spare.
    """

    shared: dict[str, str] = field(default_factory=dict)
    strides: dict[str, int] = field(default_factory=dict)
    owns_nodes: bool = False

    def for_nodes(self, count: int) -> dict[str, str]:
        """Return the shared values while `count` nodes run ranks."""
        if not self.owns_nodes:
            return dict(self.shared)
        counts = {name: str(count) for name in _COUNT_NAMES if self.shared.get(name, "").isdecimal()}
        return slurm.with_first_nodes(self.shared, count) | counts

    def encode(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def decode(cls, text: str | None) -> SchedulerVariables:
        """Read the result of `encode`. Without a text, there are no variables. Raises UsageError."""
        try:
            return cls(**json.loads(text or "{}"))
        except (ValueError, TypeError):
            raise UsageError(f"{SCHEDULER_VARIABLE} is set by Keepstep itself: unset it") from None


def of_batch_job(environ: Mapping[str, str]) -> SchedulerVariables:
    """Return the variables of `keepstep submit slurm`, given the environment of its batch script."""
    nodelist = environ["SLURM_JOB_NODELIST"]
    step = slurm.step_of_batch_job(nodelist, len(node_names(nodelist)))
    # A batch script has a step's variables only if it has inherited them from another job.
    job = {name: value for name, value in _of_slurm(environ).items() if not name.startswith("SLURM_STEP")}
    if cpus := job.get("SLURM_JOB_CPUS_PER_NODE"):
        step["SLURM_JOB_CPUS_PER_NODE_PACK_GROUP_0"] = cpus  # srun adds this copy
    return SchedulerVariables(shared=job | step, strides=dict.fromkeys(slurm.INDEX_NAMES, 1), owns_nodes=True)


def of_launcher(environ: Mapping[str, str], *, nnodes: int, has_spares: bool) -> SchedulerVariables:
    """Return the variables of `keepstep run`, given the environment of its first node. Raises UsageError."""
    if nnodes == 1:
        # The job may be one of a sweep, whose script chooses its work by the task's index and the number of tasks.
        names = (*slurm.INDEX_NAMES, *_INDEX_NAMES, *_COUNT_NAMES)
        own = {name: environ[name] for name in names if name in environ}
        if "PET_NNODES" in own:  # Kubeflow's other nodes join as spares
            own["PET_NNODES"] = "1"
        return SchedulerVariables(shared=_of_slurm(environ) | own)
    shared = {name: environ[name] for name in _COUNT_NAMES if name in environ}
    strides = {name: 1 for name in _INDEX_NAMES if environ.get(name) == "0"}
    step = current_step(environ)
    if step is None or not step.node_index < nnodes <= len(step.nodes):
        # The nodes have separate steps, or the step holds several jobs. Only the allocation may be common.
        if len(slurm.allocated_nodes(environ)) >= nnodes:
            shared |= {name: value for name, value in environ.items() if slurm.JOB_NAME.fullmatch(name)}
        return SchedulerVariables(shared=shared, strides=strides, owns_nodes=True)
    return SchedulerVariables(
        shared=shared | _of_slurm(environ),
        strides=strides | _strides(step, environ),
        # Without spares, further nodes have another use, such as an inference server.
        owns_nodes=has_spares or len(step.nodes) == nnodes,
    )


def _of_slurm(environ: Mapping[str, str]) -> dict[str, str]:
    return {
        name: value
        for name, value in environ.items()
        if slurm.JOB_NAME.fullmatch(name) or slurm.STEP_NAME.fullmatch(name)
    }


def _strides(step: SlurmStep, environ: Mapping[str, str]) -> dict[str, int]:
    """A node's ranks are started by its first task, and inherit that task's ids."""
    strides = {"SLURM_NODEID": 1}
    cyclic_ids = ",".join(map(str, range(step.node_index, step.tasks, len(step.nodes))))
    if step.tasks_per_node != 1 and environ.get("SLURM_GTIDS") == cyclic_ids:
        strides["SLURM_PROCID"] = 1
    elif step.tasks_per_node is not None:
        strides |= dict.fromkeys(("SLURM_PROCID", "SLURM_GTIDS"), step.tasks_per_node)
    return {name: stride for name, stride in strides.items() if name in environ}
