"""The `keepstep controller` command."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from keepstep.cli.launch_options import LaunchCommand

COMMAND: dict[str, Any] = {
    "cls": LaunchCommand,
    "context_settings": {"allow_interspersed_args": False},  # arguments after SCRIPT go to the script
    "options_metavar": "[OPTIONS]",
}


def controller(
    ctx: typer.Context,
    script: Annotated[str | None, typer.Argument(metavar="SCRIPT", help="Path of the training script on the agents' nodes.")] = None,
    args: Annotated[list[str] | None, typer.Argument(metavar="[ARGS]...", help="Arguments for the script.")] = None,
) -> None:  # fmt: skip
    """Run a job's controller without local workers.

    Nodes join the job with `keepstep agent --join URL`. To resume a job after its controller has died, run
    the same command with the same run directory.
    """
    from keepstep.config import options

    given = ctx.obj
    if "take_over" in given:
        from keepstep.launcher.successor import run_successor

        raise typer.Exit(run_successor(Path(given["take_over"])))
    module, no_python = "module" in given, "no_python" in given
    resolve = partial(
        options.resolve_run_options,
        given,
        script=script,
        args=tuple(args or ()),
        launch="program" if no_python else "module" if module else "script",
        both=module and no_python,
        environ=os.environ,
        directory=Path.cwd(),
        controller_only=True,
    )
    if "kubernetes_pods" in given:
        from keepstep.cli.output import warn
        from keepstep.launcher.kubernetes.controller import run_controller_pod

        raise typer.Exit(run_controller_pod(given, resolve, warn))
    resolved = resolve()
    from keepstep.launcher.head import launch

    raise typer.Exit(launch(resolved, ()))
