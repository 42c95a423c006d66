"""The `keepstep undrain` command."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Annotated

from keepstep.cli.declaration import Argument, command
from keepstep.cli.job_options import Join, Run, TokenFile, find_job
from keepstep.cli.output import echo, warn
from keepstep.errors import UsageError


@command()
def undrain(
    node: Annotated[str, Argument(metavar="NODE", help="Node to return to service.")],
    run: Run = None,
    join: Join = None,
    token_file: TokenFile = None,
) -> None:  # fmt: skip
    """Return a drained or excluded node to service.

    This also lifts its exclusion for other jobs, and works while no job is running.
    """
    from keepstep.client.job import request
    from keepstep.core.state.scheduling.exclusions import machine_of

    try:
        request(find_job(None, run, join, token_file), "/api/undrains", {"node": node})
    except UsageError:
        if join or token_file or not _lift_in_record(machine_of(node), run):
            raise
    if join is None:
        _readmit_to_queued_jobs(machine_of(node), run)
    echo(f"{node} is back in service")


def _lift_in_record(machine: str, run: str | None) -> bool:
    """Lift an exclusion without a controller, and return whether there was one. Raises UsageError."""
    from keepstep.client.job import find_run
    from keepstep.config.settings import resolve
    from keepstep.ledger.exclusions import DEFAULT_DIRECTORY, ExclusionRecord
    from keepstep.ledger.store import LedgerReader

    directories = [resolve({}, os.environ, Path.cwd())["exclusions_dir"] or DEFAULT_DIRECTORY]
    # A job that has not started yet has no ledger.
    with contextlib.suppress(UsageError), LedgerReader(find_run(None, run).ledger) as ledger:
        if (job := ledger.first("job")) and (recorded := job.value().get("exclusions_dir")):
            directories.insert(0, Path(recorded))
    try:
        return any(ExclusionRecord(directory).remove(machine) for directory in directories)
    except OSError as error:
        raise UsageError(f"cannot delete {error.filename}: {error.strerror}") from None


def _readmit_to_queued_jobs(machine: str, run: str | None) -> None:
    from keepstep.launcher.slurm.exclusions import readmit_to_queued_jobs
    from keepstep.ledger.rundir import DEFAULT_PARENT

    run_dirs = [*([Path(run)] if run else []), *DEFAULT_PARENT.glob("*/")]
    readmit_to_queued_jobs(machine, run_dirs, lambda text: warn(f"warning: {text}"))
