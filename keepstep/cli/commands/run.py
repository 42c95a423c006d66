"""The `keepstep run` command."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated, Any

import typer

from keepstep.cli.launch_options import LaunchCommand

COMMAND: dict[str, Any] = {
    "cls": LaunchCommand,
    "context_settings": {"allow_interspersed_args": False},  # arguments after SCRIPT go to the script
    "options_metavar": "[OPTIONS]",
}


def run(
    ctx: typer.Context,
    script: Annotated[str | None, typer.Argument(metavar="SCRIPT", help="Training script.")] = None,
    args: Annotated[list[str] | None, typer.Argument(metavar="[ARGS]...", help="Arguments for the script.")] = None,
) -> None:  # fmt: skip
    """Launch a training script with fault tolerance.

    Use it in place of torchrun, whose flags it accepts. When a rank fails, a spare replaces it and training
    continues from the last committed step. For several nodes, run the same command on each.
    """
    from keepstep.config import options, torchrun_flags

    given = torchrun_flags.with_environment(ctx.obj, os.environ)
    as_script = given.get("run_path") is not None  # takes precedence, as in torchrun
    module, no_python = (given.get(key) is not None and not as_script for key in ("module", "no_python"))
    resolved = options.resolve_run_options(
        given,
        script=script,
        args=tuple(args or ()),
        launch="program" if no_python else "module" if module else "script",
        both=module and no_python,
        environ=os.environ,
        directory=Path.cwd(),
    )
    if os.environ.get("KEEPSTEP_DISABLE") == "1":
        from keepstep.launcher.torchrun import exec_torchrun

        exec_torchrun(resolved)
    warnings = torchrun_flags.check(given, several_nodes=resolved.endpoint is not None)
    # Import the servers only now, so that a bad flag is reported quickly.
    if resolved.joins:
        from keepstep.launcher.node import join

        assert resolved.node is not None and resolved.endpoint is not None
        raise typer.Exit(join(resolved.node, resolved.endpoint, warnings, working_dir=os.getcwd()))
    from keepstep.launcher.head import launch

    raise typer.Exit(launch(resolved, warnings))
