"""The `keepstep run` command."""

from __future__ import annotations

import functools
import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import typer

from keepstep.cli.launch_options import LaunchCommand
from keepstep.cli.output import warn

if TYPE_CHECKING:
    from keepstep.config.options import RunOptions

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
    continues from the last committed step. For several nodes, run the same command on each, or
    start it with srun, whose nodes and GPUs it then uses.
    """
    from keepstep.config import options, torchrun_flags

    given = torchrun_flags.with_environment(ctx.obj, os.environ)
    as_script = given.get("run_path") is not None  # takes precedence, as in torchrun
    module, no_python = (given.get(key) is not None and not as_script for key in ("module", "no_python"))
    resolver = functools.partial(
        options.resolve_run_options,
        script=script,
        args=tuple(args or ()),
        launch="program" if no_python else "module" if module else "script",
        both=module and no_python,
        directory=Path.cwd(),
    )
    if "SLURM_STEP_ID" not in os.environ:
        _start(resolver(given, environ=os.environ), given)
    from keepstep.config.srun.options import options_in_step

    with options_in_step(resolver, given, os.environ, Path.cwd(), warn) as resolved:
        if resolved is not None:
            _start(resolved, given)


def _start(resolved: RunOptions, given: Mapping[str, str | None]) -> NoReturn:
    from keepstep.config import torchrun_flags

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
