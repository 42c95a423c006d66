"""The `keepstep run` command."""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NoReturn

import click

from keepstep.cli.declaration import Argument, CommandExit, command
from keepstep.cli.launch_options import FLAGS, LaunchCommand
from keepstep.cli.output import warn
from keepstep.errors import UsageError
from keepstep.exit_codes import EXIT_USAGE

if TYPE_CHECKING:
    from keepstep.config.options import RunOptions


COMMON_FLAGS = (
    "nproc-per-node",
    "nnodes",
    "rdzv-endpoint",
    "token-file",
    "spares",
    "checkpoint-dir",
    "checkpoint-every",
    "resume-with-changes",
    "require-protection",
    "log-dir",
)


@command(cls=LaunchCommand, common_flags=COMMON_FLAGS)
def run(
    ctx: click.Context,
    script: Annotated[str | None, Argument(metavar="SCRIPT", help="Training script, launcher or shell script.")] = None,
    args: Annotated[list[str] | None, Argument(metavar="[ARGS]...", help="Arguments for the script.")] = None,
) -> None:  # fmt: skip
    """Launch a training script with fault tolerance.

    Use it in place of torchrun, whose flags it accepts. When a rank fails, a spare replaces it and training
    continues from the last committed step. Under srun, it uses the allocated nodes and GPUs.

    \b
    One machine, with four ranks and a spare:
      keepstep run --nproc-per-node 4 --spares 1 train.py
    Several machines, with this command on each:
      keepstep run --nnodes 2 --nproc-per-node 8 --rdzv-endpoint node0:29400 \\
          --token-file job.token train.py
    Another launcher or a shell script, with checkpoints to resume from:
      keepstep run --checkpoint-dir saved accelerate launch train.py
    """
    from keepstep.config import options, torchrun_flags
    from keepstep.config.script_check import is_command

    if script and "KEEPSTEP_WRAPPER" in os.environ:
        raise CommandExit(_run_inside_wrapper(ctx.obj, [script, *(args or ())]))
    given = torchrun_flags.with_environment(ctx.obj, os.environ)
    if script and is_command(script, given):
        from keepstep.launcher.wrapping.command import run_wrapped

        raise CommandExit(run_wrapped("run", ctx.obj, [script, *(args or ())], warn))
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

    with options_in_step(
        resolver, given, os.environ, Path.cwd(), warn, (script or "", *(args or ()))
    ) as resolved:
        if resolved is not None:
            _start(resolved, given)


def _run_inside_wrapper(chosen: Mapping[str, str], words: list[str]) -> int:
    """Run the job that a wrapped launcher has chosen, with the subcommand and the options that the user gave."""
    from keepstep.cli import main
    from keepstep.launcher.wrapping.job import WrappedJob

    job = WrappedJob()
    subcommand = job.context.subcommand
    try:
        flags = job.flags(chosen, words, warn)
        if subcommand == "controller" and "virtual_local_rank" in flags:
            raise UsageError("--virtual-local-rank needs keepstep run on every node")
    except UsageError:
        job.record_exit(EXIT_USAGE)
        raise
    if subcommand == "controller" and "numa_binding" in chosen:
        warn("warning: the launcher's --numa-binding has no effect: pass it to keepstep submit or agent")
    options = [
        f"--{flag.name}={flags[flag.key]}" if flag.metavar else f"--{flag.name}"
        for flag in FLAGS
        if flag.key in flags and subcommand in flag.commands
    ]
    sys.argv[1:] = [subcommand, *options, "--", *words]  # the restart command is built from these
    code = main.run(sys.argv[1:])
    job.record_exit(code)
    return code


def _start(resolved: RunOptions, given: Mapping[str, str | None]) -> NoReturn:
    from keepstep.config import script_scan, torchrun_flags

    if os.environ.get("KEEPSTEP_DISABLE") == "1":
        from keepstep.launcher.torchrun import exec_torchrun

        exec_torchrun(resolved)
    warnings = torchrun_flags.check(given, several_nodes=resolved.endpoint is not None)
    warnings += script_scan.launcher_warnings(resolved.script, resolved.launch)
    # Import the servers only now, so that a bad flag is reported quickly.
    if resolved.joins:
        from keepstep.launcher.node import join

        assert resolved.node is not None and resolved.endpoint is not None
        raise CommandExit(join(resolved.node, resolved.endpoint, warnings, working_dir=os.getcwd()))
    from keepstep.launcher.head import launch

    raise CommandExit(launch(resolved, warnings))
