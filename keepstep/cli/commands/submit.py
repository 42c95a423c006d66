"""The `keepstep submit` commands."""

from __future__ import annotations

import typer

from keepstep.cli.submit.kubernetes import kubernetes
from keepstep.cli.submit.options import COMMAND
from keepstep.cli.submit.slurm import slurm

app = typer.Typer(add_completion=False, rich_markup_mode=None, no_args_is_help=True)


@app.callback()
def _submit() -> None:
    """Submit a training job to Slurm or Kubernetes.

    The scheduler places, restarts and preempts; Keepstep moves ranks between the nodes that it gets.
    """


app.command(**COMMAND)(slurm)
app.command(**COMMAND)(kubernetes)
