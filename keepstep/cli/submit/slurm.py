"""The `keepstep submit slurm` command."""

from __future__ import annotations

import contextlib
import os
import shlex
import sys
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from keepstep.cli.output import echo, echo_document
from keepstep.cli.submit.options import Script, ScriptArgs, resolve_submission
from keepstep.config.settings import resolve
from keepstep.errors import UsageError

if TYPE_CHECKING:
    from keepstep.platforms.api import Submission
    from keepstep.platforms.slurm.batch_script import BatchOptions

# Only `keepstep run` implements these, and the job runs a controller and agents.
_UNSUPPORTED = ("local-ranks-filter", "virtual-local-rank")


def slurm(
    ctx: typer.Context,
    script: Script = None,
    args: ScriptArgs = None,
    *,
    partition: Annotated[str | None, typer.Option("--partition", metavar="NAME", help="Slurm partition.")] = None,
    account: Annotated[str | None, typer.Option("--account", metavar="NAME", help="Slurm account.")] = None,
    qos: Annotated[str | None, typer.Option("--qos", metavar="NAME", help="Slurm quality of service.")] = None,
    time: Annotated[str | None, typer.Option("--time", metavar="LIMIT", help="Time limit of each allocation, such as 4h, 4:00:00 or 240 (minutes). [default: the partition's]")] = None,
    save_before: Annotated[str | None, typer.Option("--save-before", metavar="DURATION", help="Save a checkpoint and requeue this long before the time limit. [default: 5min, at most a quarter of --time]")] = None,
    no_requeue: Annotated[bool, typer.Option("--no-requeue", help="Never requeue the job, and save checkpoints only with --checkpoint-dir.")] = False,
    sbatch: Annotated[list[str] | None, typer.Option("--sbatch", metavar="OPTION", help="Another long option for sbatch, such as --sbatch=--constraint=h100. Can be repeated.")] = None,
    in_allocation: Annotated[bool, typer.Option("--in-allocation", hidden=True)] = False,
) -> None:  # fmt: skip
    """Write a batch script and submit it to Slurm.

    The job survives the loss of nodes and replaces them from the queue. Before its time limit, it saves a
    checkpoint and requeues itself.
    """
    from keepstep.platforms.slurm.batch_script import batch_options

    common = {"partition": partition, "account": account, "qos": qos}
    further = [*(f"--{name}={value}" for name, value in common.items() if value is not None), *(sbatch or ())]
    batch = batch_options(time=time, save_before=save_before, requeue=not no_requeue, sbatch=further)
    submission = _resolve(ctx, script, args, requeue=batch.requeue)
    if in_allocation:
        from keepstep.launcher.slurm.supervisor import supervise

        raise typer.Exit(supervise(submission, batch))
    _submit(submission, batch)


def _resolve(ctx: typer.Context, script: str | None, args: list[str] | None, *, requeue: bool) -> Submission:
    for name in _UNSUPPORTED:
        if name.replace("-", "_") in ctx.obj:
            raise UsageError(f"--{name} cannot be used with keepstep submit slurm: use srun keepstep run")
    given = {key: ctx.obj.get(key) for key in ("checkpoint_dir", "mode")}
    settings = resolve(given, os.environ, Path.cwd(), ctx.obj.get("config"))
    if not requeue or settings["checkpoint_dir"] is not None or settings["mode"] == "observe":
        return resolve_submission(ctx, script, args, shares_files=True)
    # The default directory is named after the job id. Until that is known, another one stands in for the checks.
    ctx.obj["checkpoint_dir"] = "checkpoints"
    submission = resolve_submission(ctx, script, args, shares_files=True)
    return replace(submission, flags=tuple(one for one in submission.flags if one.name != "checkpoint-dir"))


def _submit(submission: Submission, batch: BatchOptions) -> None:
    from keepstep.launcher.slurm.attempt import FOLDER
    from keepstep.launcher.slurm.supervisor import run_directory
    from keepstep.platforms.slurm import jobs
    from keepstep.platforms.slurm.batch_script import batch_script, job_options

    options = job_options(submission, batch)
    text = batch_script(options, os.getcwd(), _command(submission, batch))
    if submission.dry_run:
        echo_document(text)
        return
    # Slurm fails a job whose output file cannot be created, and has nowhere to say why.
    _check_writable(Path(batch.value_of("output") or "slurm.out").absolute().parent, "the job's output")
    run_dir = run_directory(submission, "ID")
    _check_writable(next(path for path in (run_dir, *run_dir.parents) if path.exists()), "the run directory")
    job = jobs.submit_if_schedulable(text, options)
    run_dir = run_directory(submission, job)
    with contextlib.suppress(OSError):  # only a copy: the job is queued either way
        (run_dir / FOLDER).mkdir(parents=True, exist_ok=True)
        (run_dir / FOLDER / f"{job}.sbatch").touch(mode=0o600)
        (run_dir / FOLDER / f"{job}.sbatch").write_text(text)
    echo(
        f"Submitted batch job {job}",
        f"  output:  {batch.value_of('output') or f'slurm-{job}.out'}",
        f"  status:  keepstep status --run {shlex.quote(str(run_dir))}",
        f"  cancel:  scancel {job}",
    )


def _check_writable(folder: Path, what: str) -> None:
    if "%" not in str(folder) and not (folder.is_dir() and os.access(folder, os.W_OK | os.X_OK)):
        raise UsageError(f"cannot create {what}: {folder} is not a writable directory")


def _command(submission: Submission, batch: BatchOptions) -> list[list[str]]:
    """Return the batch script's command in lines: this command again, with its defaults filled in."""
    return [
        [sys.executable, "-m", "keepstep", "submit", "slurm", "--in-allocation", f"--name={submission.name}"],
        [
            f"--spare-nodes={submission.spare_nodes}",
            f"--gpus-per-node={submission.gpus_per_node}",
            *([] if batch.time_s is None else [f"--time={batch.time_s // 60}"]),
            f"--save-before={batch.save_before_s}",
            *([] if batch.requeue else ["--no-requeue"]),
        ],
        [f"--sbatch={option}" for option in batch.sbatch],
        [str(flag) for flag in submission.flags],
        ["--", submission.script, *submission.args],
    ]
