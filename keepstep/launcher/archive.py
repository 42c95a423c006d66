"""Make room in a run directory whose earlier run cannot be continued, so that the same command works again."""

from __future__ import annotations

import itertools
from pathlib import Path

from keepstep.config.options import RunOptions
from keepstep.errors import UsageError
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import Ledger, LedgerReader
from keepstep.system import private_files
from keepstep.system.paths import exists, matching

# What a run leaves behind, with the ledger last: an interrupted move is completed by the next launch.
_RUN_FILES = (
    *("logs", "reports", "evidence", "faults", "fill", "health", "net", "dashboard.log", "controller.log"),
    *("controller-*-*", "deputy-*", "controller*.json", "job.json", "ledger.sqlite?*", "ledger.sqlite"),
)


def archive_previous_run(run_dir: RunDirectory, options: RunOptions) -> str | None:
    """Move an earlier run away if this job may reuse its directory, and return a message. Raises UsageError."""
    reusable = options.reusable_name or (options.checkpoints is not None and options.failover_state is None)
    if not reusable or not _is_over(run_dir, options):
        return None
    try:
        if options.checkpoints is None:
            target = _unused(f"{run_dir.path}.")
            run_dir.path.rename(target)
            return f"the previous run with this --rdzv-id was moved to {target}"
        return f"the previous run's logs were moved to {move_run_files(run_dir.path, options)}"
    except OSError as error:
        raise UsageError(
            f"cannot move the previous run out of {run_dir.path} ({error.strerror}): choose another --log-dir"
        ) from None


def _is_over(run_dir: RunDirectory, options: RunOptions) -> bool:
    """Return whether the directory has a run that has ended or cannot be resumed."""
    if not exists(run_dir.ledger):
        return False
    # A checkpointed job may have ended under a later controller.
    last = run_dir if options.checkpoints is None else run_dir.latest()
    with LedgerReader(last.ledger) as ledger:
        if ledger.first("end") is not None:
            return True
    if options.workers_may_outlive:
        return False
    # A single-node job dies with its launcher, which writes no end when it is killed.
    Ledger(run_dir.ledger).close()  # raises while that launcher is still running
    return True


def move_run_files(folder: Path, options: RunOptions) -> Path:
    """Move only Keepstep's files, because the checkpoints and the script's output may be in the same directory."""
    checkpoints = (folder if options.checkpoints is None else Path(options.checkpoints.directory)).resolve()
    target = _unused(f"{folder}/previous-")
    private_files.make_directory(target, exist_ok=False)
    for pattern in _RUN_FILES:
        for path in matching(folder, pattern):
            if not checkpoints.is_relative_to(path.resolve()):
                path.rename(target / path.name)
    return target


def _unused(prefix: str) -> Path:
    names = (Path(f"{prefix}{number}") for number in itertools.count(1))
    return next(name for name in names if not exists(name))
