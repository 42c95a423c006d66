"""Read the status, incidents and step reports that `keepstep report` summarizes, one rank at a time."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from keepstep.client.clocks import Corrector, worker_nodes
from keepstep.client.job import incidents_of_run, status_of
from keepstep.client.report_files import check_node_dirs
from keepstep.client.views.progress_bar import progress_bar
from keepstep.dashboard.stats import RunStats, stats_of_rows
from keepstep.dashboard.step_rows import RankRows, parse_rows
from keepstep.ledger.report_chunks import all_chunks, reporting_ranks
from keepstep.ledger.rundir import RunDirectory

MAX_POINTS = 20_000


def collect_stats(run: RunDirectory, node_dirs: Sequence[Path]) -> RunStats:
    """Summarize a run, including the step reports in other nodes' run directories. Raises UsageError."""
    check_node_dirs(node_dirs)
    folders: dict[int, list[Path]] = {}
    for folder in dict.fromkeys([run.path, *node_dirs]):
        for rank in reporting_ranks(folder):
            folders.setdefault(rank, []).append(folder)
    notes: list[str] = []
    corrector = Corrector(run, notes.append)
    nodes = worker_nodes(run) if corrector else {}
    status = status_of(run)
    missing_ranks = set(range(int(status.get("world_size") or 0)))
    cut_ranks: list[int] = []

    def rows_by_rank() -> Iterator[np.ndarray]:
        with progress_bar("reading the ranks' step reports", len(folders)) as advance:
            for rank in sorted(folders):
                rows = RankRows()
                for chunk in all_chunks(folders[rank], rank):
                    rows.add(parse_rows(chunk["text"], corrector, nodes))
                    rows.is_cut |= chunk["is_cut"]
                if rows.count:
                    missing_ranks.discard(rank)
                    if rows.is_cut:
                        cut_ranks.append(rank)
                    yield rows.in_order()
                advance()

    stats = stats_of_rows(status, incidents_of_run(run), rows_by_rank(), time.time(), max_points=MAX_POINTS)
    return dataclasses.replace(
        stats, clock_notes=notes, missing_ranks=sorted(missing_ranks), cut_ranks=cut_ranks
    )
