"""Read the status, incidents and step reports that `keepstep report` summarizes."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Sequence
from pathlib import Path

from keepstep.client.clocks import Corrector
from keepstep.client.job import incidents_of_run, status_of
from keepstep.client.step_reports import Reports, merge, read_reports
from keepstep.dashboard.stats import RunStats, compute_stats
from keepstep.errors import UsageError
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import LedgerReader


def collect_stats(run: RunDirectory, node_dirs: Sequence[Path]) -> RunStats:
    """Summarize a run, including the step reports in other nodes' run directories. Raises UsageError."""
    for folder in node_dirs:
        if not (folder / "reports").is_dir():
            raise UsageError(f"--reports {folder}: not a run directory, because it has no reports/")
    parts = [read_reports(folder) for folder in dict.fromkeys([run.path, *node_dirs])]
    notes: list[str] = []
    if corrector := Corrector(run, notes.append):
        _correct_times(parts, run, corrector)
    stats = compute_stats(status_of(run), incidents_of_run(run), merge(parts), time.time())
    return dataclasses.replace(stats, clock_notes=notes)


def _correct_times(parts: Sequence[Reports], run: RunDirectory, corrector: Corrector) -> None:
    """Correct the step reports in memory. They must still be in the order written."""
    with LedgerReader(run.ledger) as reader:
        notes = (entry.value() for entry in reader.entries() if entry.kind == "note")
        nodes = {note["worker"]: note["node"] for note in notes if note.get("about") == "worker"}
    for part in parts:
        for lines in part.lines.values():
            for index, line in enumerate(lines):
                time_s = corrector.correct_s(nodes.get(line.worker, ""), line.time_s, line.worker)
                if time_s is not None:
                    lines[index] = dataclasses.replace(line, time_s=time_s)
