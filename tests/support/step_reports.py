"""Read the step reports of a whole run, on one node or several."""

from collections.abc import Iterable
from pathlib import Path

from keepstep.client.step_reports import ReportReader, RunReports


def read_reports(run_dir: Path) -> RunReports:
    """Read all reports of a finished run."""
    reader = ReportReader(run_dir)
    reader.poll()
    return reader.reports


def merge(parts: Iterable[RunReports]) -> RunReports:
    """Merge the reports from several nodes of one job. A rank may have run on more than one node."""
    whole = RunReports()
    for part in parts:
        for rank, lines in part.lines.items():
            whole.lines.setdefault(rank, []).extend(lines)
        for rank, lines in part.commits.items():
            whole.commits.setdefault(rank, []).extend(lines)
        for rank, final in part.finals.items():
            if rank not in whole.finals or final.step >= whole.finals[rank].step:
                whole.finals[rank] = final
        whole.unreadable_lines += part.unreadable_lines
    for found in (*whole.lines.values(), *whole.commits.values()):
        # A partitioned node may still write lines for an old generation. The newer generation wins.
        found.sort(key=lambda line: (line.generation, line.time_s))
    return whole
