"""Corrects the nodes' timestamps as they are read, and tells the user about it. Stored times never change."""

from __future__ import annotations

import datetime
import math
import time
from collections.abc import Hashable, Mapping
from typing import Any

from keepstep.client.job import Job, RemoteJob, RequestFailed, Warn, fetch
from keepstep.core.network.timeline import ClockHistory, Corrected, Timeline
from keepstep.ledger.clocks import FILE, MAX_BYTES, parse_history, read_stored_history
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import LedgerReader

REFRESH_INTERVAL_S = 5.0
NOTABLE_ERROR_NS = 50_000_000
REVISION_NS = 1_000_000  # how much a newer history may move a time without suggesting a clock step
MAX_NODES_NAMED = 8


class Corrector:
    """Applies a job's clock history. It is false, and changes nothing, if the job has none.

    `warn` receives each notice once.
    """

    def __init__(self, job: Job, warn: Warn) -> None:
        self.timeline = Timeline(ClockHistory())
        self._job = job
        self._warn = warn
        self._warned: set[str] = set()
        self._doubted: set[str] = set()
        self._latest_ns: dict[Hashable, int] = {}
        self._loaded_s = -math.inf
        self.refresh()

    def __bool__(self) -> bool:
        return bool(self.timeline)

    def refresh(self) -> None:
        """Load the history again, unless that was just done. If it fails, the previous one stays in use."""
        if time.monotonic() - self._loaded_s < REFRESH_INTERVAL_S:
            return
        job = self._job
        where = f"the clock history of {job}" if isinstance(job, RemoteJob) else job.path / FILE
        try:
            if isinstance(job, RemoteJob):
                data = fetch(job.address(), "/api/clock-history", MAX_BYTES)
            else:
                data = read_stored_history(job.path)
            self.timeline = Timeline(parse_history(data)) or self.timeline
        except RequestFailed:
            pass  # an older controller has no such route, and the caller notices one that is down
        except (OSError, ValueError) as error:
            if not self:
                self.warn_once(f"times are not corrected, because {where} cannot be read: {error}")
        self._loaded_s = time.monotonic()

    def correct(self, node: str, node_ns: int, series: Hashable = None) -> int:
        """Return a node's timestamp on the reference's clock, or unchanged if that is not possible.

        Timestamps of one `series` must be passed in the order in which they were taken. That tells apart
        the times before and after a clock was set back.
        """
        found = self._lookup(node, node_ns, series)
        return node_ns if found is None else found.ns

    def correct_s(self, node: str, node_s: float, series: Hashable = None) -> float | None:
        """Like `correct`, in seconds, but return None if the time cannot be corrected."""
        found = self._lookup(node, round(node_s * 1e9), series)
        return None if found is None else round(found.ns / 1e9, 6)

    def warn_once(self, message: str) -> None:
        if message not in self._warned:
            self._warned.add(message)
            self._warn(message)

    def _lookup(self, node: str, node_ns: int, series: Hashable) -> Corrected | None:
        if not self:
            return None
        self.warn_once(f"times are corrected to the clock of {self.timeline.reference}")
        found = self.timeline.correct(node, node_ns, self._latest_ns.get(series, 0) - REVISION_NS)
        if found is None:
            self._doubt(
                node, f"the times of {node or 'an unknown node'} are not corrected: it has no estimate"
            )
            return None
        if series is not None:
            self._latest_ns[series] = found.ns
        if found.error_ns > NOTABLE_ERROR_NS and node not in self._doubted:
            when = datetime.datetime.fromtimestamp(found.ns / 1e9).strftime("%Y-%m-%d %H:%M:%S")
            self._doubt(
                node,
                f"the times of {node} around {when} may be off by {found.error_ns / 1e9:.2f} s: "
                "a clock was stepped, or was not measured then",
            )
        return found

    def _doubt(self, node: str, message: str) -> None:
        if node not in self._doubted:
            self._doubted.add(node)
            named = len(self._doubted) <= MAX_NODES_NAMED
            self.warn_once(message if named else "the times of further nodes are uncorrected or uncertain")


def worker_nodes(run: RunDirectory) -> dict[int, str]:
    """Return the node of every worker that the job has had, which says whose clock stamped its reports."""
    with LedgerReader(run.ledger) as reader:
        notes = (entry.value() for entry in reader.stream() if entry.kind == "note")
        return {note["worker"]: note["node"] for note in notes if note.get("about") == "worker"}


def with_corrected_times(incident: Mapping[str, Any], job: Job) -> dict[str, Any]:
    """Add `corrected_taken_s` to an incident's rank states, and the user's notices as `clock_notes`."""
    notes: list[str] = []
    corrector = Corrector(job, notes.append)
    result = dict(incident)
    states = []
    for state in (incident.get("gathered") or {}).get("stands") or ():
        taken_s = state.get("taken_s")
        corrected_s = None if taken_s is None else corrector.correct_s(state["node"], taken_s)
        states.append(state if corrected_s is None else {**state, "corrected_taken_s": corrected_s})
    if states:
        result["gathered"] = {**incident["gathered"], "stands": states}
    return {**result, "clock_notes": notes} if notes else result
