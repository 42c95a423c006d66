"""The `keepstep submit` commands."""

from __future__ import annotations

from keepstep.cli.declaration import CliGroup, command
from keepstep.cli.submit.kubernetes import kubernetes
from keepstep.cli.submit.options import SubmitCommand
from keepstep.cli.submit.slurm import slurm


@command(cls=CliGroup)
def submit() -> None:
    """Submit a training job to Slurm or Kubernetes.

    The scheduler places, restarts and preempts; Keepstep moves ranks between the nodes that it gets.
    """


command(submit, cls=SubmitCommand)(slurm)
command(submit, cls=SubmitCommand)(kubernetes)
