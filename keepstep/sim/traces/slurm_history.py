"""Find the failures and the observed period in Slurm's records of jobs (sacct) or of nodes (sacctmgr).

One failure leaves many rows: one for each job on the node, or for each change of the node's state or reason.
Rows are therefore joined first, and each outage is classified as a whole.
"""

from __future__ import annotations

import enum
import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace

from keepstep.core.accounting.health_warnings import Meaning, meaning_of, names_fault
from keepstep.core.text import counted
from keepstep.errors import UsageError
from keepstep.inputs.messages import quoted
from keepstep.inputs.tables import listed
from keepstep.sim.traces.slurm_tables import JOB_STEP
from keepstep.sim.traces.trace_columns import SACCT, Columns
from keepstep.sim.traces.trace_options import TraceOptions, TraceRecord
from keepstep.sim.traces.trace_ranks import host_lists
from keepstep.sim.traces.trace_times import TimeReader

_SAME_TIME_H = 1 / 60
_MAX_UNCERTAIN_SHARE = 0.25  # of the period, above which its start gets a warning

_DIGIT = re.compile(r"\d")
# sacct shortens long states, and appends who cancelled a job.
_OTHER_JOB_STATES = re.compile(
    "COMPLET|CANCELLED|TIMEOUT|DEADLINE|PREEMPTED|RUNNING|PENDING|SUSPENDED|REQUEUED|RESIZING|REVOKED|BOOT_FAIL"
)
_UNUSED_NODE_STATES = re.compile(r"MAINT|FUTURE|\$", re.IGNORECASE)
_PLANNED_NODE_STATES = re.compile(r"POWER|BOOT|[~@^]", re.IGNORECASE)
# Slurm writes these for a node that has crashed, but also for one that an administrator has restarted.
_NODE_WENT_AWAY = re.compile(r"not responding|unexpected(ly)? reboot|rebooted unexpectedly", re.IGNORECASE)


class _Reason(enum.Enum):
    """What a row says about why its node is unavailable."""

    FAULT = enum.auto()
    PLANNED = enum.auto()
    BOTH = enum.auto()
    UNKNOWN = enum.auto()


def outcome_places(columns: Columns) -> set[int]:
    """Return the columns that tell what happened. A --where on them selects failures, not a part of the cluster."""
    names = ("ExitCode", "DerivedExitCode", "FailedNode", "Reason") if columns.layout is SACCT else ("User",)
    places = (*map(columns.places.get, ("state", "cause", "kind")), *map(columns.find, names))
    return {place for place in places if place is not None}


class SlurmHistory:
    """All rows about the observed part of a cluster. Assumptions go to `notes`. Raises UsageError."""

    def __init__(
        self,
        rows: Sequence[TraceRecord],
        columns: Columns,
        options: TraceOptions,
        delimiter: str,
        notes: list[str],
    ) -> None:
        self._columns = columns
        self._options = options
        self._notes = notes
        self._has_jobs = columns.layout is SACCT
        if self._has_jobs:
            self._rows = [row for row in rows if not JOB_STEP.fullmatch(row.job)]
            self._note_skipped(len(rows) - len(self._rows), "of job steps")
        else:
            self._rows = [row for row in rows if row.node or "node" not in columns.places]
            self._note_skipped(len(rows) - len(self._rows), "about the whole cluster")
        # A time that has not come yet is a word, such as "Unknown".
        cells = {
            cell: TraceRecord(row.where, time=cell)
            for row in self._rows
            for cell in (row.time, row.start, row.end)
            if _DIGIT.search(cell)
        }
        clock = TimeReader(list(cells.values()), columns, options, delimiter, [])
        self._times_h = dict(zip(cells, clock.times_h(), strict=True)) if cells else {}

    def failures(self, filtered: Collection[int]) -> list[TraceRecord]:
        """Return a record for each failure. A --where on the columns in `filtered` replaces their rules."""
        chosen = {field for field, place in self._columns.places.items() if place in filtered}
        failures = self._failed_jobs(chosen) if self._has_jobs else self._unplanned_outages(chosen)
        if further := sum(failure.is_simultaneous for failure in failures):
            self._notes.append(
                f"Warning: {counted(further, 'node')} failed within a minute of another, which interrupts a job "
                "only once. The failure rate leaves them out, although each needs spares. `keepstep simulate` "
                "replays them."
            )
        has_healthy_nodes = self._has_jobs and any(map(_ended_otherwise, self._rows))
        if self._options.gpus is None and not has_healthy_nodes:
            self._notes.append(
                "Warning: nodes that never failed may be missing from this table, which makes the failure rate "
                "too high. Pass --trace-gpus."
            )
        return failures

    def period_h(self) -> float:
        """Return the time from the first row to the last, whatever their states. Call it only with failures."""
        times_h = self._known_h(cell for row in self._rows for cell in (row.time, row.end))
        period_h = max(times_h) - min(times_h)
        self._notes.append("Assumed that the trace lasts from its first row to its last (--trace-duration).")
        # Slurm lists all that overlaps the requested period, so that began at some time before the first end.
        ends_h = times_h if self._has_jobs else self._known_h(row.end for row in self._rows)
        uncertain_h = min(ends_h, default=max(times_h)) - min(self._times_h.values())
        if uncertain_h > _MAX_UNCERTAIN_SHARE * period_h:
            self._notes.append(
                f"Warning: the first row starts {uncertain_h:,.1f} h before any ends, so it is unclear when the "
                "records begin. Pass --trace-duration."
            )
        elif self._has_jobs and not any(map(_ended_otherwise, self._rows)):
            self._notes.append(
                "Warning: the table has only failed jobs, so it may cover a longer time. Pass --trace-duration."
            )
        return period_h

    def _known_h(self, cells: Iterable[str]) -> list[float]:
        return [self._times_h[cell] for cell in cells if cell in self._times_h]

    def _time_h(self, row: TraceRecord) -> float:
        if row.time not in self._times_h:
            raise UsageError(
                f"{row.where}: {self._columns.name('time')} must be a date, not {quoted(row.time)}"
            )
        return self._times_h[row.time]

    def _note_skipped(self, count: int, reason: str) -> None:
        if count:
            self._notes.append(f"Skipped {counted(count, 'row')} {reason}: no failure.")

    def _at_same_time(self, rows: Iterable[TraceRecord]) -> Iterator[list[TraceRecord]]:
        """Yield groups of a cluster's rows that follow their first within a minute."""
        group: list[TraceRecord] = []
        for row in sorted(rows, key=lambda row: (row.system, self._time_h(row))):
            if group and (
                row.system != group[0].system or self._time_h(row) - self._time_h(group[0]) > _SAME_TIME_H
            ):
                yield group
                group = []
            group.append(row)
        if group:
            yield group

    # ---- sacct ------------------------------------------------------------------------------------

    def _failed_jobs(self, chosen: Collection[str]) -> list[TraceRecord]:
        jobs = [row for row in self._rows if row.is_selected]
        if "state" not in chosen:
            for state, count in Counter(
                job.state.split()[0] for job in jobs if _ended_otherwise(job)
            ).items():
                self._note_skipped(count, f"in the state {quoted(state)}")
            jobs = [job for job in jobs if not _ended_otherwise(job)]
        others = [job for job in jobs if not _lost_a_node(job)]
        if others and "state" not in chosen:
            self._notes.append(
                f"Warning: {counted(len(others), 'job')} may have failed by an error of the script. "
                "To count only lost nodes, pass --where State=NODE_FAIL."
            )
        if self._columns.name("time") == "Start":
            self._notes.append("Warning: without 'End', a lost node counts once for each job that it ran.")
            return jobs
        return self._one_per_lost_node(list(filter(_lost_a_node, jobs))) + others

    def _one_per_lost_node(self, jobs: Sequence[TraceRecord]) -> list[TraceRecord]:
        lists = host_lists(list(dict.fromkeys(job.node for job in jobs)), [])
        failures = []
        for group in self._at_same_time(jobs):
            affected: set[str] = set()
            for job in group:
                nodes = lists.get(job.node, [job.node])
                if affected.isdisjoint(nodes):
                    failures.append(replace(job, is_simultaneous=bool(affected)))
                    affected.update(nodes)
        if joined := len(jobs) - len(failures):
            self._notes.append(f"Joined {counted(joined, 'job')} to another that lost the same node.")
        return failures

    # ---- sacctmgr ---------------------------------------------------------------------------------

    def _unplanned_outages(self, chosen: Collection[str]) -> list[TraceRecord]:
        failures = []
        planned_rows = 0
        unclear: Counter[str] = Counter()
        for outage in self._outages():
            first = next((row for row in outage if row.is_selected), None)
            if first is None:
                continue
            # The first known reason took the node out of service. Later ones describe the work on it.
            reasons = (_reason_of(row, chosen if row.is_selected else ()) for row in outage)
            reason = next((reason for reason in reasons if reason is not _Reason.UNKNOWN), _Reason.UNKNOWN)
            if reason is _Reason.PLANNED:
                planned_rows += len(outage)
                continue
            if reason is not _Reason.FAULT:
                unclear[first.cause] += 1
            failures.append(replace(first, end=outage[-1].end))
        self._note_skipped(planned_rows, "of planned work or power saving")
        if unclear:
            self._notes.append(
                f"Warning: counted {counted(unclear.total(), 'outage')} that may have been planned: "
                f"{listed((cause for cause, _ in unclear.most_common()), most=5)}. "
                "Select the failures with --where Reason=TEXT."
            )
        for group in self._at_same_time(failures):
            for failure in group[1:]:
                failure.is_simultaneous = True
        return failures

    def _outages(self) -> list[list[TraceRecord]]:
        """Return the runs of events during which a node did not return to service."""
        outages: list[list[TraceRecord]] = []
        latest: dict[tuple[str, str], list[TraceRecord]] = {}
        # An event without a duration precedes the one that starts with it.
        for row in sorted(self._rows, key=lambda row: (self._time_h(row), row.end != row.time)):
            outage = latest.get((row.system, row.node))
            if outage is None or not self._continues(outage[-1], row):
                outage = latest[row.system, row.node] = []
                outages.append(outage)
            outage.append(row)
        if joined := len(self._rows) - len(outages):
            self._notes.append(
                f"Joined {counted(joined, 'row')} to an outage of the same node that had not ended."
            )
        return outages

    def _continues(self, earlier: TraceRecord, row: TraceRecord) -> bool:
        if not row.node or row.node.endswith("+"):  # a shortened name stands for many nodes
            return row.time == earlier.end
        end_h = self._times_h.get(earlier.end, self._time_h(earlier))
        return self._time_h(row) <= end_h + _SAME_TIME_H


def _lost_a_node(job: TraceRecord) -> bool:
    return job.state.upper() == "NODE_FAIL"


def _ended_otherwise(job: TraceRecord) -> bool:
    return _OTHER_JOB_STATES.match(job.state.upper()) is not None


def _reason_of(event: TraceRecord, chosen: Collection[str]) -> _Reason:
    """Classify a node's event. The user has declared its values of the `chosen` fields to be failures."""
    state = "" if "state" in chosen else event.state
    if _UNUSED_NODE_STATES.search(state):
        return _Reason.PLANNED
    text, went_away = _NODE_WENT_AWAY.subn("", event.cause)
    is_planned = _PLANNED_NODE_STATES.search(state) is not None
    if "cause" not in chosen:
        is_planned |= "reboot" in text.lower() or meaning_of({"detail": text}) is Meaning.PLANNED
    if is_planned:
        return _Reason.BOTH if names_fault(text) else _Reason.PLANNED
    return _Reason.FAULT if went_away or names_fault(text) or "cause" in chosen else _Reason.UNKNOWN
