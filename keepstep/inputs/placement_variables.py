"""The environment variables that say where and as which job a process runs."""

from __future__ import annotations

import re
from collections.abc import Mapping

#: Matches their whole names. They differ in every job or on every node.
PLACEMENT_NAME = re.compile(
    r"(KEEPSTEP|TORCHELASTIC|PET|SLURMD?|SRUN|SBATCH|OMPI|PMIX?|MPI|MV2|PBS|LSB|LSF|SGE|FLUX|PALS|KUBERNETES|K8S|POD"
    r"|JOBSET|VC|RAY|SKYPILOT|AWS_BATCH|AZ_BATCH|AZUREML|NCCL|TORCH_NCCL|GLOO|UCX|XDG|SSH|TMUX|DBUS)_.*"
    r"|((LOCAL|GLOBAL|GROUP|ROLE|NODE|CROSS|MACHINE|WORLD)_)?(RANK|WORLD_SIZE)|(LOCAL|CROSS)_SIZE|N(UM_)?NODES"
    r"|(.*_)?(JOB_?ID|JOB_NAME|HOSTS?|HOSTNAME|NODE_?(NAME|LIST)|ADDR|SOCK(ET)?|PORT|IP|VISIBLE_DEVICES|TMPDIR)"
    r"|JOB_COMPLETION_INDEX|HOME|USER|LOGNAME|(OLD)?PWD|(PYTHON|LD_LIBRARY_)?PATH|TE?MP|SHELL|SHLVL|TERM|COLUMNS|LINES"
    r"|DISPLAY|_"
)


def node_numbers(strides: Mapping[str, int], group_rank: int) -> dict[str, str]:
    """Return a node's values of the variables that start at 0, and grow by their stride from node to node."""
    values = {name: str(group_rank * stride) for name, stride in strides.items()}
    if tasks := strides.get("SLURM_GTIDS"):  # it lists all of the node's tasks
        values["SLURM_GTIDS"] = ",".join(str(group_rank * tasks + task) for task in range(tasks))
    return values
