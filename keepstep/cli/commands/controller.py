"""The `keepstep controller` command."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import click

from keepstep.cli.declaration import Argument, CommandExit, command
from keepstep.cli.launch_options import LaunchCommand
from keepstep.cli.output import warn
from keepstep.system.paths import exists

if TYPE_CHECKING:
    from keepstep.config.options import RunOptions


@command(cls=LaunchCommand)
def controller(
    ctx: click.Context,
    script: Annotated[str | None, Argument(metavar="SCRIPT", help="Path of the training script on the agents' nodes.")] = None,
    args: Annotated[list[str] | None, Argument(metavar="[ARGS]...", help="Arguments for the script.")] = None,
) -> None:  # fmt: skip
    """Run a job's controller without local workers.

    Nodes join the job with `keepstep agent --join URL`. To resume a job after its controller has died, run
    the same command with the same run directory.
    """
    given = ctx.obj
    if "take_over" in given:
        from keepstep.launcher.successor import run_successor

        raise CommandExit(run_successor(Path(given["take_over"])))
    resolve = partial(_resolve, given, script, tuple(args or ()))
    if "kubernetes_pods" in given:
        from keepstep.launcher.kubernetes.controller import run_controller_pod

        raise CommandExit(run_controller_pod(given, resolve, warn))
    resolved = resolve()
    from keepstep.launcher.head import launch

    raise CommandExit(launch(resolved, ()))


def _resolve(given: dict[str, str], script: str | None, args: tuple[str, ...]) -> RunOptions:
    """Return the options. If SCRIPT is a launcher, run it instead and exit: it starts the controller."""
    from keepstep.config import options
    from keepstep.config.script_check import is_command
    from keepstep.core.launch import Launch
    from keepstep.ledger.rundir import RunDirectory

    module, no_python = "module" in given, "no_python" in given
    launch: Launch = "program" if no_python else "module" if module else "script"
    resolve = partial(
        options.resolve_run_options, both=module and no_python, directory=Path.cwd(), controller_only=True
    )
    if script and is_command(script, given):
        from keepstep.controller.resume import read_job_file
        from keepstep.launcher.wrapping.command import run_wrapped

        checked = resolve(given, script=script, args=args, launch=launch, environ=dict(os.environ))
        run_dir = RunDirectory(checked.run_dir)
        if not exists(run_dir.ledger):
            raise CommandExit(run_wrapped("controller", given, [script, *args], warn))
        # The ranks may still be training, so the command must not repeat its side effects.
        spec = read_job_file(run_dir)[0]
        script, args, launch = spec.script, spec.args, spec.launch
        nodes = spec.world_size // spec.ranks_per_node
        chosen = {
            "nnodes": f"{spec.min_nodes}:{nodes}" if spec.min_nodes else nodes,
            "nproc_per_node": spec.ranks_per_node,
            "tee": spec.tee,
            "redirects": spec.redirects,
        }
        if restarts := int(spec.env.get("TORCHELASTIC_MAX_RESTARTS", "0")):
            chosen["max_restarts"] = restarts
        given = {key: str(value) for key, value in chosen.items()} | given
    return resolve(given, script=script, args=args, launch=launch, environ=os.environ)
