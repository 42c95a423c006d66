"""The `keepstep agent` command."""

from __future__ import annotations

import os
from pathlib import Path

import click

from keepstep.cli.declaration import CommandExit, command
from keepstep.cli.launch_options import LaunchCommand
from keepstep.cli.output import warn


@command(cls=LaunchCommand, context_settings={"allow_interspersed_args": True})
def agent(ctx: click.Context) -> None:
    """Add this node to a job and run its workers.

    The agent connects to the controller given by --join. It exits when the job ends, with the job's exit code.
    """
    from keepstep.config import options

    resolved, endpoint = options.resolve_agent_options(ctx.obj, environ=os.environ, directory=Path.cwd())
    if "kubernetes_node" in ctx.obj:
        from keepstep.launcher.kubernetes.agent import in_pod

        resolved = in_pod(resolved, ctx.obj["kubernetes_node"])
    from keepstep.launcher.node import join as serve
    from keepstep.launcher.rdma_access import prepare_rdma

    prepare_rdma(warn)
    raise CommandExit(serve(resolved, endpoint, ()))
