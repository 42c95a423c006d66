"""Read the status, incidents and step reports that `keepstep report` summarizes."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path

from keepstep.client.job import incidents_of_run, status_of
from keepstep.client.step_reports import merge, read_reports
from keepstep.errors import UsageError
from keepstep.ledger.rundir import RunDirectory
from keepstep.tools.report.stats import RunStats, compute_stats


def collect_stats(run: RunDirectory, node_dirs: Sequence[Path]) -> RunStats:
    """Summarize a run, including the step reports in other nodes' run directories. Raises UsageError."""
    for folder in node_dirs:
        if not (folder / "reports").is_dir():
            raise UsageError(f"--reports {folder}: not a run directory, because it has no reports/")
    reports = merge([read_reports(folder) for folder in dict.fromkeys([run.path, *node_dirs])])
    return compute_stats(status_of(run), incidents_of_run(run), reports, time.time())
