"""Collect the step reports of a few ranks, from local run directories and from the nodes' agents.

Reading every rank of a large job would load its controller, so the curves come from a sample.
"""

from __future__ import annotations

import contextlib
import json
import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

from keepstep.client.clocks import Corrector, worker_nodes
from keepstep.client.job import RequestFailed, get_json, rows_by_rank
from keepstep.core.retention import SAMPLED_RANKS, sample
from keepstep.dashboard.follower import JobStatus
from keepstep.dashboard.stats import RunStats, stats_of_rows
from keepstep.dashboard.step_rows import RankRows, parse_rows
from keepstep.ledger.report_chunks import ReportChunk, read_chunks, reporting_ranks
from keepstep.ledger.rundir import Address, RunDirectory

MAX_ROWS = 500_000  # above this, ranks leave the sample until one is left
MAX_POINTS = 4000
MAX_FORMER_NODES = 32
READ_BUDGET_S = 1.0

_Source = Callable[[], list[ReportChunk]]


class StepHistory:
    """The reports of one run, read incrementally from `folders` and, while the job runs, from its nodes.

    Attributes:
        ranks: The sample.
    """

    def __init__(self, first: JobStatus, folders: Sequence[Path]) -> None:
        self._folders = folders
        self._clock_notes: list[str] = []
        self._corrector = Corrector(first.job, self._clock_notes.append)
        self._cursors: dict[str, int] = {}
        self._rows: dict[int, RankRows] = {}
        self._worker_nodes = worker_nodes(first.job) if isinstance(first.job, RunDirectory) else {}
        self._generation: int | None = None
        self._former_nodes: list[str] = []  # they may have reports of ranks that have since moved
        self._hosts: set[str] = set()
        everyone = range(first.status["world_size"])
        local = {rank for folder in folders for rank in reporting_ranks(folder)}
        readable = [rank for rank in everyone if first.connection != "ended" or rank in local]
        self._unreadable = sorted(set(everyone) - set(readable))
        self.ranks = sample(readable, SAMPLED_RANKS)

    def update(self, snapshot: JobStatus) -> bool:
        """Read new reports, and return whether all are read. A running job's backlog takes several calls."""
        deadline_s = math.inf if snapshot.connection == "ended" else time.monotonic() + READ_BUDGET_S
        self._corrector.refresh()
        self._worker_nodes |= {row["worker"]: row["node"] for row in snapshot.status["workers"]}
        for folder in self._folders:
            if not self._drain(partial(self._read_folder, folder), deadline_s):
                return False
        leave_alone = snapshot.connection != "live" or snapshot.status["state"] in (
            "recovering",
            "rehearsing",
        )
        if leave_alone or (address := snapshot.job.address()) is None:
            return True
        for node in self._nodes_to_ask(snapshot.status):
            with contextlib.suppress(RequestFailed):  # the node has just failed, or its agent is older
                if not self._drain(partial(self._read_node, address, node), deadline_s):
                    return False
            if node in self._former_nodes:
                self._former_nodes.remove(node)
        return True

    def stats(self, status: Mapping[str, Any], incidents: Sequence[Mapping[str, Any]]) -> RunStats:
        """Return the statistics of what has been read."""
        stats = stats_of_rows(
            status,
            incidents,
            [rows.in_order() for _, rows in sorted(self._rows.items())],
            time.time(),
            missing_ranks=sorted({*self._unreadable, *self.ranks} - set(self._rows)),
            max_points=MAX_POINTS,
        )
        cut_ranks = [rank for rank, rows in self._rows.items() if rows.is_cut]
        return replace(stats, clock_notes=tuple(self._clock_notes), cut_ranks=cut_ranks)

    def _nodes_to_ask(self, status: Mapping[str, Any]) -> list[str]:
        """Return the sample's nodes and, once per generation, those that it may have left."""
        workers = rows_by_rank(dict(status))
        current = {workers[rank]["node"] for rank in self.ranks if rank in workers}
        connected = [node for node in status["nodes"] if node["state"] in ("connected", None)]
        if status["generation"] != self._generation:
            self._generation = status["generation"]
            likely = sorted(connected, key=lambda node: (node["node"] not in self._hosts, len(node["ranks"])))
            self._former_nodes = [node["node"] for node in likely[:MAX_FORMER_NODES]]
        self._hosts |= current
        return [node["node"] for node in connected if node["node"] in {*current, *self._former_nodes}]

    def _read_folder(self, folder: Path) -> list[ReportChunk]:
        return read_chunks(folder, self.ranks, self._cursors)

    def _read_node(self, address: Address, node: str) -> list[ReportChunk]:
        about = quote(json.dumps({"ranks": self.ranks, "cursors": self._cursors}))
        return list(get_json(address, f"/api/nodes/{quote(node, safe='')}/reports?about={about}"))

    def _drain(self, source: _Source, deadline_s: float) -> bool:
        """Read a source, and return whether its end was reached before the deadline."""
        while True:
            chunks = source()
            for chunk in chunks:
                self._add(chunk)
            self._limit_memory()
            if not any(chunk["more"] for chunk in chunks):
                return True
            if time.monotonic() > deadline_s:
                return False

    def _add(self, chunk: ReportChunk) -> None:
        self._cursors[chunk["file"]] = chunk["end"]
        rows = parse_rows(chunk["text"], self._corrector, self._worker_nodes)
        if len(rows):
            known = self._rows.setdefault(chunk["rank"], RankRows())
            known.add(rows)
            known.is_cut |= chunk.get("is_cut", False)  # an agent of release 0.4.0 or earlier does not say

    def _limit_memory(self) -> None:
        if len(self.ranks) > 1 and sum(rows.count for rows in self._rows.values()) > MAX_ROWS:
            reporting = sorted(self._rows)
            self.ranks = sample(reporting, max(1, len(reporting) // 2))
            self._rows = {rank: self._rows[rank] for rank in self.ranks}
