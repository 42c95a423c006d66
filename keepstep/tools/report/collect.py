"""Read the status, incidents and step reports that `keepstep report` summarizes."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Sequence
from pathlib import Path

from keepstep.client.clocks import Corrector, worker_nodes
from keepstep.client.job import incidents_of_run, status_of
from keepstep.client.report_files import check_node_dirs
from keepstep.client.step_reports import RunReports, merge, read_reports
from keepstep.dashboard.stats import RunStats, compute_stats
from keepstep.ledger.rundir import RunDirectory


def collect_stats(run: RunDirectory, node_dirs: Sequence[Path]) -> RunStats:
    """Summarize a run, including the step reports in other nodes' run directories. Raises UsageError."""
    check_node_dirs(node_dirs)
    parts = [read_reports(folder) for folder in dict.fromkeys([run.path, *node_dirs])]
    notes: list[str] = []
    if corrector := Corrector(run, notes.append):
        _correct_times(parts, run, corrector)
    stats = compute_stats(status_of(run), incidents_of_run(run), merge(parts), time.time())
    return dataclasses.replace(stats, clock_notes=notes)


def _correct_times(parts: Sequence[RunReports], run: RunDirectory, corrector: Corrector) -> None:
    """Correct the step reports in memory. They must still be in the order written."""
    nodes = worker_nodes(run)
    for part in parts:
        for lines in part.lines.values():
            for index, line in enumerate(lines):
                time_s = corrector.correct_s(nodes.get(line.worker, ""), line.time_s, line.worker)
                if time_s is not None:
                    lines[index] = dataclasses.replace(line, time_s=time_s)
