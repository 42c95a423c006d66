"""The `keepstep submit slurm` command."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import click

from keepstep.cli.declaration import CommandExit, Option
from keepstep.cli.output import echo, echo_document, warn
from keepstep.cli.submit.options import Script, ScriptArgs, is_gpu_test, resolve_submission
from keepstep.config.explicit import explicit_settings
from keepstep.config.settings import resolve
from keepstep.errors import UsageError
from keepstep.system import private_files
from keepstep.system.paths import exists, is_dir

if TYPE_CHECKING:
    from keepstep.platforms.api import Submission
    from keepstep.platforms.slurm.batch_script import BatchOptions
    from keepstep.platforms.slurm.container import SlurmContainer

# Only `keepstep run` implements these, and the job runs a controller and agents.
_UNSUPPORTED = ("local-ranks-filter", "virtual-local-rank")


def slurm(
    ctx: click.Context,
    script: Script = None,
    args: ScriptArgs = None,
    *,
    partition: Annotated[str | None, Option("--partition", metavar="NAME", help="Slurm partition.")] = None,
    account: Annotated[str | None, Option("--account", metavar="NAME", help="Slurm account.")] = None,
    qos: Annotated[str | None, Option("--qos", metavar="NAME", help="Slurm quality of service.")] = None,
    time: Annotated[str | None, Option("--time", metavar="LIMIT", help="Time limit of each allocation, such as 4h, 4:00:00 or 240 (minutes). [default: the partition's]")] = None,
    save_before: Annotated[str | None, Option("--save-before", metavar="DURATION", help="Save a checkpoint and requeue this long before the time limit. [default: 5min, at most a quarter of --time]")] = None,
    no_requeue: Annotated[bool, Option("--no-requeue", help="Never requeue the job, and save checkpoints only with --checkpoint-dir.")] = False,
    gres: Annotated[str | None, Option("--gres", metavar="LIST", help="Generic resources of each node, such as gpu:h100:8. Its GPUs count as --gpus-per-node.")] = None,
    setup: Annotated[list[str] | None, Option("--setup", metavar="COMMAND", help="Shell command that the batch script runs first, such as 'module load cuda'. Can be repeated.")] = None,
    container_image: Annotated[str | None, Option("--container-image", metavar="IMAGE", help="Run the job in this image, which has keepstep on its PATH.")] = None,
    container_mounts: Annotated[list[str] | None, Option("--container-mounts", metavar="LIST", help="Further mounts, such as /data:/data:ro,/scratch. The current, run and checkpoint directories are always mounted.")] = None,
    container_runtime: Annotated[str | None, Option("--container-runtime", metavar="NAME", help="pyxis or apptainer. [default: apptainer for a .sif file or a directory, otherwise pyxis]")] = None,
    container_option: Annotated[list[str] | None, Option("--container-option", metavar="OPTION", help="Another long option for pyxis's srun or for apptainer exec. Can be repeated.")] = None,
    sbatch: Annotated[list[str] | None, Option("--sbatch", metavar="OPTION", help="Another long option for sbatch, such as --sbatch=--constraint=h100. Can be repeated.")] = None,
    in_allocation: Annotated[bool, Option("--in-allocation", hidden=True)] = False,
    in_container: Annotated[bool, Option("--in-container", hidden=True)] = False,
) -> None:  # fmt: skip
    """Write a batch script and submit it to Slurm.

    The job survives the loss of nodes and replaces them from the queue. Before its time limit, it saves a
    checkpoint and requeues itself.
    """
    from keepstep.platforms.slurm.batch_script import batch_options
    from keepstep.platforms.slurm.container import parse_container

    if in_container:
        from keepstep.launcher.slurm.node import run_in_container

        raise CommandExit(run_in_container([script or "", *(args or ())], warn))
    common = {"partition": partition, "account": account, "qos": qos, "gres": gres}
    further = [*(f"--{name}={value}" for name, value in common.items() if value is not None), *(sbatch or ())]
    requeue = not (no_requeue or is_gpu_test(script, args))
    batch = batch_options(time=time, save_before=save_before, requeue=requeue, sbatch=further)
    container = parse_container(
        container_image, container_runtime, container_mounts or (), container_option or ()
    )
    has_gpus = "gpus_per_node" in ctx.obj
    gpu_type, ctx.obj["gpus_per_node"] = _gpus(ctx.obj.get("gpus_per_node", "0"), batch.gres_gpus)
    batch = replace(batch, gpu_type=gpu_type, setup=tuple(setup or ()), container=container)
    submission = _resolve(ctx, script, args, batch)
    if in_allocation:
        from keepstep.launcher.slurm.supervisor import supervise

        raise CommandExit(supervise(submission, batch))
    if batch.container_options:
        warn(
            f"warning: --sbatch=--{batch.container_options[0]} applies to the batch script, whose container needs "
            f"Slurm's commands and {sys.executable}. If it lacks them, use --container-image, --container-mounts "
            "and --container-option"
        )
    has_ranks = "nproc_per_node" in explicit_settings(ctx.obj, os.environ, Path.cwd())
    if batch.gres_gpus > 1 and not (gres or has_gpus or has_ranks):
        warn(
            f"warning: each node runs {batch.gres_gpus} ranks, one for each GPU of --sbatch=--gres. For one rank, "
            "as in Keepstep 0.2.0, add --nproc-per-node 1"
        )
    _submit(submission, batch)


def _gpus(requested: str, gres_gpus: int) -> tuple[str, str]:
    """Return the type and the number of each node's GPUs, given the text of --gpus-per-node."""
    if gres_gpus:
        if requested not in ("0", str(gres_gpus)):
            raise UsageError("--gres and --gpus-per-node both request GPUs: give only one")
        return "", str(gres_gpus)
    typed = re.fullmatch(r"([\w.+-]+):([0-9]+)", requested)
    return (typed[1], typed[2]) if typed else ("", requested)


def _resolve(
    ctx: click.Context, script: str | None, args: list[str] | None, batch: BatchOptions
) -> Submission:
    for name in _UNSUPPORTED:
        if name.replace("-", "_") in ctx.obj:
            raise UsageError(f"--{name} cannot be used with keepstep submit slurm: use srun keepstep run")
    given = {key: ctx.obj.get(key) for key in ("checkpoint_dir", "mode", "slurm_borrow")}
    settings = resolve(given, os.environ, Path.cwd(), ctx.obj.get("config"))
    if batch.container and settings["slurm_borrow"]:
        raise UsageError("--slurm-borrow cannot be used with --container-image: use --spare-nodes")
    shares_programs = not (batch.container or batch.setup)
    resolved = partial(
        resolve_submission, ctx, script, args, shares_files=True, shares_programs=shares_programs
    )
    if not batch.requeue or settings["checkpoint_dir"] is not None or settings["mode"] == "observe":
        return resolved()
    # The default directory is named after the job id. Until that is known, another one stands in for the checks.
    ctx.obj["checkpoint_dir"] = "checkpoints"
    submission = resolved()
    return replace(submission, flags=tuple(one for one in submission.flags if one.name != "checkpoint-dir"))


def _submit(submission: Submission, batch: BatchOptions) -> None:
    from keepstep.launcher.slurm.attempt import FOLDER
    from keepstep.launcher.slurm.exclusions import QueuedExclusions, exclude_option, exclusions_for_queue
    from keepstep.launcher.slurm.supervisor import container_of, exclusions_directory, run_directory
    from keepstep.ledger.exclusions import ExclusionRecord
    from keepstep.ledger.rundir import RunDirectory
    from keepstep.platforms.slurm import jobs
    from keepstep.platforms.slurm.batch_script import batch_script, job_options

    container_of(submission, batch, "ID")  # so that a bad mount does not wait in the queue
    options = job_options(submission, batch)
    text = batch_script(options, os.getcwd(), batch.setup, _command(submission, batch))
    if submission.dry_run:
        echo_document(text)
        return
    # Slurm fails a job whose output file cannot be created, and has nowhere to say why.
    _check_writable(
        Path(batch.value_of("output") or "slurm.out").absolute().parent,
        "the job's output",
        "--sbatch=--output=FILE",
    )
    run_dir = run_directory(submission, "ID")
    _check_writable(
        next(path for path in (run_dir, *run_dir.parents) if exists(path)), "the run directory", "--log-dir"
    )
    own_excluded = [*filter(None, [batch.value_of("exclude")])]
    record = ExclusionRecord(exclusions_directory(submission))
    exclusions = exclusions_for_queue(record, options, own_excluded, lambda text: warn(f"warning: {text}"))
    if machines := [exclusion.node for exclusion in exclusions]:
        options.append(exclude_option(own_excluded, machines))
    job = jobs.submit_if_schedulable(text, options)
    run_dir = run_directory(submission, job)
    with contextlib.suppress(OSError):  # only a copy: the job is queued either way
        RunDirectory(run_dir).make_root()
        private_files.make_directory(run_dir / FOLDER)
        private_files.replace(run_dir / FOLDER / f"{job}.sbatch", text, is_secret=True)
    QueuedExclusions(run_dir, job).remember(machines)
    echo(
        f"Submitted batch job {job}",
        f"  output:  {batch.value_of('output') or f'slurm-{job}.out'}",
        f"  status:  keepstep status --run {shlex.quote(str(run_dir))}",
        f"  cancel:  scancel {job}",
        *(f"  avoids:  {exclusion.node} ({exclusion.reason})" for exclusion in exclusions),
    )


def _check_writable(folder: Path, what: str, option: str) -> None:
    if "%" not in str(folder) and not (is_dir(folder) and os.access(folder, os.W_OK | os.X_OK)):
        raise UsageError(
            f"cannot create {what}: {folder} is not a writable directory: choose another with {option}"
        )


def _command(submission: Submission, batch: BatchOptions) -> list[list[str]]:
    """Return the batch script's command in lines: this command again, with its defaults filled in."""
    return [
        [sys.executable, "-m", "keepstep", "submit", "slurm", "--in-allocation", f"--name={submission.name}"],
        [
            f"--spare-nodes={submission.spare_nodes}",
            batch.gpus_option(submission.gpus_per_node),
            *([] if batch.time_s is None else [f"--time={batch.time_s // 60}"]),
            f"--save-before={batch.save_before_s}",
            *([] if batch.requeue else ["--no-requeue"]),
        ],
        [f"--sbatch={option}" for option in batch.sbatch],
        [f"--setup={line}" for line in batch.setup],
        _container_flags(batch.container) if batch.container else [],
        [str(flag) for flag in submission.flags],
        ["--", submission.script, *submission.args],
    ]


def _container_flags(container: SlurmContainer) -> list[str]:
    return [
        f"--container-runtime={container.runtime}",
        f"--container-image={container.image}",
        *(f"--container-mounts={mount}" for mount in container.mounts),
        *(f"--container-option={option}" for option in container.options),
    ]
