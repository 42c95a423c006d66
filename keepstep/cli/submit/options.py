"""The options that the subcommands of `keepstep submit` share.

A subcommand is a `SubmitCommand`, declares `Script`, `ScriptArgs` and its scheduler's own options,
and calls `resolve_submission`.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import click

from keepstep.cli.declaration import Argument
from keepstep.cli.launch_options import FLAGS, LaunchCommand
from keepstep.config import parsers
from keepstep.config.addresses import is_address
from keepstep.config.explicit import explicit_settings
from keepstep.config.settings import Flag, Group
from keepstep.errors import UsageError

if TYPE_CHECKING:
    from keepstep.platforms.api import Submission

Script = Annotated[str | None, Argument(metavar="SCRIPT", help="Training script, launcher or shell script.")]
ScriptArgs = Annotated[list[str] | None, Argument(metavar="[ARGS]...", help="Arguments for the script.")]


def _own(name: str, metavar: str, description: str, unset: str = "") -> Flag:
    return Flag(
        name=name, group=Group.JOB, commands=(), metavar=metavar, description=description, unset=unset
    )


_OWN_FLAGS = (
    _own(
        "nodes",
        "N",
        "Number of nodes that run ranks. MIN:MAX requests MAX, and trains on as few as MIN.",
        "1",
    ),
    _own("spare-nodes", "N", "Number of further nodes that hold only spares.", "0"),
    _own("gpus-per-node", "N", "GPUs to request for each node. Slurm also takes TYPE:N.", "0"),
    _own("nproc-per-node", "N", "Ranks per node.", "one per GPU, or 1"),
    _own("name", "NAME", "Job name.", "the script name and the time"),
    _own("dry-run", "", "Print what would be submitted, and submit nothing."),
)
_SYNONYMS = {"nnodes": "nodes", "job": "name"}
# The scheduler decides these, or they differ between nodes.
_NOT_PASSED = (
    *("rdzv_endpoint", "rdzv_id", "node_rank", "master_addr", "local_addr", "standalone", "spare_node"),
    *("bind", "controller_port", "token_file"),
)
_RUN_FLAGS = tuple(flag for flag in FLAGS if "run" in flag.commands)


class SubmitCommand(LaunchCommand):
    """A command with the shared options. It also accepts those of `keepstep run`, without listing them."""

    EPILOG = "Other options of `keepstep run`, such as --checkpoint-dir, are passed on to the job."

    def accepted_flags(self, name: str) -> Sequence[Flag]:
        own = {flag.key for flag in _OWN_FLAGS}
        return [*_OWN_FLAGS, *(replace(flag, description="") for flag in _RUN_FLAGS if flag.key not in own)]


def resolve_submission(
    ctx: click.Context,
    script: str | None,
    args: Sequence[str] | None,
    *,
    shares_files: bool,
    shares_programs: bool = True,
) -> Submission:
    """Validate the shared options and those for `keepstep run`.

    Args:
        shares_files: Whether the job sees this machine's files and environment. If so, the script, other
            files, KEEPSTEP_ variables and the settings file are checked too.
        shares_programs: Whether such a job also has this machine's software. If not, the script is checked
            only if it is a Python file with a relative path.

    Raises:
        UsageError: For the first problem.
    """
    from keepstep.platforms.api import RunFlag, Submission

    if not script:
        raise UsageError(f"no script given: {ctx.command_path} [OPTIONS] SCRIPT [ARGS]...")
    given: dict[str, str] = dict(ctx.obj)
    for key in _NOT_PASSED:
        if key in given:
            raise UsageError(f"--{key.replace('_', '-')} cannot be used with keepstep submit, which sets it")
    for key in ("advertise", "net_address"):
        if any(is_address(part.strip(" []")) for part in given.get(key, "").split(",")):
            raise UsageError(
                f"--{key.replace('_', '-')} applies to every node: give an interface such as ib0 or a subnet "
                f"such as 10.1.0.0/16, not the address {given[key]}"
            )
    for synonym, key in _SYNONYMS.items():
        if synonym in given and given.setdefault(key, given[synonym]) != given.pop(synonym):
            raise UsageError(f"--{synonym} and --{key} are the same option: give only one")
    if is_gpu_test(script, args):
        given |= _gpu_test_flags(ctx, given, args or (), shares_files=shares_files)
        script = "keepstep"
    configured = explicit_settings(given, os.environ, Path.cwd()) if shares_files else {}
    gpus = _parse(given, "gpus_per_node", parsers.integer(0, parsers.MAX_RANKS), 0)
    spare_nodes = _parse(given, "spare_nodes", parsers.integer(0, parsers.MAX_RANKS), 0)
    nodes = _parse(given, "nodes", parsers.nodes, configured.get("nnodes", 1))
    if "nproc_per_node" in configured:
        given.setdefault("nproc_per_node", configured["nproc_per_node"])
    if gpus and given.get("nproc_per_node") in ("gpu", "auto"):
        del given["nproc_per_node"]
    per_node = _parse(given, "nproc_per_node", parsers.integer(1, parsers.MAX_RANKS), gpus or 1)
    name = _parse(given, "name", parsers.job_name, "")
    given |= {"nnodes": str(nodes), "nproc_per_node": str(per_node)}
    if spare_nodes and "spares" not in configured:
        given.setdefault("spares", str(min(spare_nodes * per_node, parsers.MAX_RANKS)))
    has_script = shares_files and (shares_programs or (script.endswith(".py") and not os.path.isabs(script)))
    _check_run_flags(given, script, shares_files=shares_files, has_script=has_script)
    return Submission(
        name=name or _generated_name(script),
        named=bool(name),
        nodes=nodes.most,
        spare_nodes=spare_nodes,
        ranks_per_node=per_node,
        gpus_per_node=gpus,
        flags=tuple(
            RunFlag(name=flag.name, value=given[flag.key] if flag.metavar else None, commands=flag.commands)
            for flag in _RUN_FLAGS
            if flag.key in given
        ),
        script=script,
        args=tuple(args or ()),
        dry_run="dry_run" in given,
    )


def is_gpu_test(script: str | None, args: Sequence[str] | None) -> bool:
    """Return whether the submitted command is `keepstep doctor --gpu`."""
    words = [os.path.basename(script or ""), *(args or ())]
    return words[:2] == ["keepstep", "doctor"] and "--gpu" in words


def _gpu_test_flags(
    ctx: click.Context, given: Mapping[str, str], args: Sequence[str], *, shares_files: bool
) -> dict[str, str]:
    """Return the flags that run the test once on each node, where it starts its own jobs. Raises UsageError."""
    commands = ctx.find_root().command
    assert isinstance(commands, click.Group)
    doctor = commands.get_command(ctx, "doctor")
    assert doctor is not None
    log_dir = doctor.make_context("keepstep doctor", list(args[1:])).params["log_dir"]
    if not shares_files and not os.path.isabs(log_dir):
        raise UsageError(
            "keepstep doctor --gpu needs a volume that all pods share, which also keeps its archive: "
            "--volume CLAIM:/shared keepstep doctor --gpu --log-dir /shared"
        )
    if given.get("spare_nodes", "0") != "0" or given.get("nproc_per_node", "1") != "1":
        raise UsageError("keepstep doctor --gpu uses all GPUs: omit --spare-nodes and --nproc-per-node")
    return {"nproc_per_node": "1", "spares": "0", "module": "True", "no_transparent": "True"}


def _parse(given: Mapping[str, str], key: str, parse: parsers.Parse, default: object) -> Any:
    text = given.get(key, str(default))
    try:
        return parse(text) if text or key in given else default
    except ValueError as error:
        raise UsageError(f"--{key.replace('_', '-')} {error}") from None


def _check_run_flags(given: Mapping[str, str], script: str, *, shares_files: bool, has_script: bool) -> None:
    """Resolve the options as the job's controller will, so that a mistake does not wait in the queue."""
    from keepstep.config.options import resolve_run_options
    from keepstep.config.script_check import check_script, is_command
    from keepstep.core.launch import Launch
    from keepstep.platforms.api import FILE_SETTINGS

    module, no_python = (key in given and "run_path" not in given for key in ("module", "no_python"))
    launch: Launch = "program" if no_python else "module" if module else "script"
    resolve_run_options(
        {key: text for key, text in given.items() if shares_files or key not in FILE_SETTINGS},
        script=script,
        args=(),
        launch=launch,
        both=module and no_python,
        environ=dict(os.environ) if shares_files else {},
        directory=Path.cwd() if shares_files else Path("/nonexistent"),
        controller_only=True,
    )
    if has_script and not is_command(script, given):
        check_script(script, launch)


def _generated_name(script: str) -> str:
    """Return a unique name that every scheduler accepts: a DNS label of at most 54 characters."""
    from keepstep.config.options import make_job_name

    name = make_job_name(script).lower()
    return name if re.match("[a-z]", name) else f"j{name}"
