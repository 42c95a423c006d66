"""Replays a failure trace against the production controller, and reports how each failure was resolved.

Uses the cluster model of `keepstep.sim.fleet`. If the core ends the job (no spare in time, or a bug in the
script), the job is restarted from its checkpoint, as an operator or scheduler would do. Failures during that
downtime count as unresolved.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from keepstep.core.accounting.classify import FailureRecord, classify
from keepstep.core.accounting.guarantee import CountedFailure as Counted
from keepstep.core.accounting.guarantee import Tally
from keepstep.core.accounting.job_history import JobHistory, Line, read_history
from keepstep.core.actions import Action, Persist
from keepstep.core.events import FingerprintTaken, RecoveryPlanned
from keepstep.core.types import Course, Generation, RecoveryPlan
from keepstep.sim.fleet import SETTLE_S, FleetConfig, FleetSimulation
from keepstep.sim.invariants import Violation
from keepstep.sim.traces.trace import TraceFailure

HOUR_S = 3600.0
WITHIN_S = 60.0  # maximum time from a failure to the opening of its incident
BUG = "bug"
RESOLUTION_LABELS = {
    "rebuilt": "replaced by a spare",
    "moved": "migrated live",
    "same_map": "reconnected",
    "after_training": "after the last step",
    "restarted_in_setup": "restarted",
    "rollback": "no live replica: checkpoint",
    "unresolved": "job ended: checkpoint",
    "down": "job was down",
    "nothing": "no rank affected",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Resolved:
    """The result of one failure.

    `how` is the incident's resolution, or "down" or "nothing". `stalled_s` is the incident's stall time.
    `kept` means that the guarantee report counts the failure as resolved
    (`keepstep.core.accounting.classify`).
    """

    failure: TraceFailure
    how: str
    kept: bool
    stalled_s: float
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplayResult:
    """The result of each failure in trace order, and the tally that `keepstep guarantee report` would
    compute.

    The two differ: the report counts incidents, which may cover several failures, and omits failures while no
    job ran.
    """

    failures: Sequence[Resolved]
    guarantee: Tally


@dataclass(frozen=True, slots=True, kw_only=True)
class Rate:
    """The number of failures in a trace, and how many were resolved."""

    failures: int
    resolved: int

    @property
    def share(self) -> float | None:
        return self.resolved / self.failures if self.failures else None


def rates(found: Sequence[Resolved]) -> tuple[Rate, Rate]:
    """Return the rates for all failures and for those that are not script bugs. Failures that hit no rank are
    ignored.
    """
    counted = [item for item in found if item.how != "nothing"]
    supported = [item for item in counted if item.failure.kind != BUG]
    every, own = (
        Rate(failures=len(some), resolved=sum(item.kept for item in some)) for some in (counted, supported)
    )
    return every, own


def replay(
    month: FleetConfig,
    failures: Sequence[TraceFailure],
    log_line: Callable[[str], None] = lambda text: None,
    *,
    advance: Callable[[], object] = lambda: None,
) -> ReplayResult:
    """Replay the failures.

    Args:
        month: The job's size and timings.
        failures: The trace.
        log_line: Receives each line of the controller's log.
        advance: Called once per failure, when the replay reaches it.
    """
    found: list[Resolved] = []
    histories: list[JobHistory] = []
    trace, now_s = sorted(failures, key=lambda failure: failure.time_h), 0.0
    repairs: list[tuple[float, int]] = []
    while len(found) < len(trace):
        job = _Job(replace(month, seed=month.seed + len(found)), now_s, repairs, log_line)
        job.play(map(trace.__getitem__, range(len(found), len(trace))), len(trace) - len(found), advance)
        found += job.found
        histories.append(read_history(job.ledger, job.ledger[-1][1]))
        repairs = sorted(job.repairs)
        now_s = _starts_again_s(month, job.ended_s + month.start_s, repairs)
        while len(found) < len(trace) and (failure := trace[len(found)]).time_h * HOUR_S < now_s:
            found.append(
                Resolved(failure=failure, how="down", kept=False, stalled_s=0.0, reason=job.end_reason or "")
            )
            advance()
    order = {id(failure): place for place, failure in enumerate(failures)}
    counted = [
        Counted(ledger=place, job=history.job, recorded=item, classified=classify(item))
        for place, history in enumerate(histories)
        for item in history.failures
    ]
    return ReplayResult(
        failures=sorted(found, key=lambda item: order[id(item.failure)]), guarantee=Tally.of(counted)
    )


def _starts_again_s(month: FleetConfig, from_s: float, repairs: Sequence[tuple[float, int]]) -> float:
    """Return the earliest time from `from_s` on at which there are enough machines for all ranks."""
    slots = month.ranks + month.spares - sum(count for due_s, count in repairs if due_s > from_s)
    for due_s, count in repairs:
        if slots >= month.ranks:
            break
        if due_s > from_s:
            from_s, slots = due_s, slots + count
    return from_s


class _Job(FleetSimulation):
    """One job of the replay, from its start until the last failure or until the core ends it."""

    def __init__(
        self,
        month: FleetConfig,
        began_s: float,
        repairs: Sequence[tuple[float, int]],
        log_line: Callable[[str], None],
    ) -> None:
        super().__init__(month, log_line, same_failure_limit=3)
        self.found: list[Resolved] = []
        self.ledger: list[Line] = []
        self.repairs = [(due_s, slots) for due_s, slots in repairs if due_s > began_s]
        self._injected = 0
        self._began_s = began_s  # in trace time
        self._offset_s = 0.0  # this job's clock at the end of setup
        self._waiting: deque[tuple[float, TraceFailure]] = deque()  # failures without an incident yet
        self._of_incident: dict[int, list[TraceFailure]] = {}
        self._buggy_rank: int | None = None
        self._now: TraceFailure | None = None

    @property
    def ended(self) -> bool:
        return self._end is not None

    @property
    def end_reason(self) -> str | None:
        return self._end.reason if self._end is not None else None

    @property
    def ended_s(self) -> float:
        return self._trace_s()

    def play(self, failures: Iterable[TraceFailure], count: int, advance: Callable[[], object]) -> None:
        """Run the job through `count` failures, or until it ends. Each failure that it reaches is in `found`."""
        slots = self.month.ranks + self.month.spares - sum(missing for _, missing in self.repairs)
        while slots > 0:
            self._join(min(slots, self.month.slots))
            slots -= self.month.slots
        while not self._machine.state.progress.setup_over:
            self._next("the job does not start")
        self._offset_s = self._event_queue.now_s
        for due_s, repaired in self.repairs:
            self._event_queue.at(self._offset_s + due_s - self._began_s, partial(self._join, repaired))
        self._event_queue.at_each(
            (
                self._offset_s + failure.time_h * HOUR_S - self._began_s,
                partial(self._inject_failure, failure, advance),
            )
            for failure in failures
        )
        while not self.ended and (self._injected < count or self._machine.state.incident or self._fresh()):
            self._next("training did not resume")
        for covered in self._of_incident.values():  # still open when the job ended
            self._record(covered, "unresolved", self.end_reason or "")
        self._record(
            [failure for _, failure in self._waiting],
            "unresolved" if self.ended else "nothing",
            self.end_reason or "",
        )

    def _fresh(self) -> bool:
        """Return whether a recent failure may still open an incident."""
        return bool(self._waiting) and self._event_queue.now_s < self._waiting[-1][0] + SETTLE_S

    def _next(self, otherwise: str) -> None:
        if not self._event_queue.run_next():
            raise Violation(otherwise)

    def _trace_s(self) -> float:
        return self._began_s + self._event_queue.now_s - self._offset_s

    # ---- failures ---------------------------------------------------------------------------------

    def _inject_failure(self, failure: TraceFailure, advance: Callable[[], object]) -> None:
        self._injected += 1
        advance()
        self._advance_steps()
        generation = self._generation
        assert generation is not None
        while self._waiting and self._event_queue.now_s > self._waiting[0][0] + WITHIN_S:
            self._record([self._waiting.popleft()[1]], "nothing", "")
        rank = self._rng.randrange(self.month.ranks) if failure.rank is None else failure.rank
        rank %= self.month.ranks
        incident = self._machine.state.incident
        if incident is not None:  # it joins the open incident and shares its resolution
            self._of_incident.setdefault(incident.number, []).append(failure)
        else:
            self._waiting.append((self._event_queue.now_s, failure))
        worker = generation.ranks[rank]
        if worker in self._node_of:
            self._now = failure
            if failure.kind == BUG:
                self._buggy_rank = rank
            self._inject(
                "process" if failure.kind == BUG else failure.kind, failure.cause, worker, generation
            )
            self._now = None

    def _repair(self, slots: int) -> None:
        given_h = self._now.repair_h if self._now is not None else None
        repair_s = self._rng.expovariate(1 / self.month.repair_s) if given_h is None else given_h * HOUR_S
        self.repairs.append((self._trace_s() + repair_s, slots))
        self._event_queue.after(repair_s, lambda: self._join(slots))

    def _announced(self, generation: Generation) -> None:
        super()._announced(generation)
        if self._buggy_rank is not None and not generation.fresh:
            # The replacement hits the same bug in the script.
            worker = generation.ranks[self._buggy_rank]
            self._event_queue.after(self.month.recovery_s / 2, lambda: self._exit(worker, -11))

    def _enter(self, generation: Generation) -> None:
        super()._enter(generation)
        if generation.fresh and generation is self._generation and self._stopped_s is None:
            # Send the reports that follow the first updates, so that the core learns the replica sets and
            # closes the incident.
            for rank, worker in enumerate(generation.ranks):
                shard = self._shards[rank]
                self._dispatch(
                    FingerprintTaken(worker=worker, rank=rank, step=self._step, shard=shard, digest="same")
                )
            for node, members in self._reporters(generation):
                self._report_resumed(node, members, generation)

    def _reporters(self, generation: Generation) -> Iterator[tuple[str, list[int]]]:
        """Report for all members at once.

        The decisions are the same as with one report per node, but their cost does not grow as broken GPUs are
        replaced one by one and the job spreads over ever more nodes.
        """
        if members := [worker for worker in generation.ranks if worker in self._node_of]:
            yield "", members

    def _no_copy_left(self, generation: Generation, found: RecoveryPlan) -> bool:
        """Report a rollback as the members would. The core then restarts the script from its own checkpoint."""
        self._dispatch(
            RecoveryPlanned(
                worker=next(iter(generation.ranks)),
                generation=generation.number,
                target=None,
                course=Course.ROLLBACK.value,
                reason=found.reason,
                connect_s=0.5,
                vote_s=0.1,
            )
        )
        return False

    # ---- ledger entries ---------------------------------------------------------------------------

    def _execute(self, actions: Sequence[Action]) -> None:
        for action in actions:
            if isinstance(action, Persist):
                self.ledger.append((len(self.ledger) + 1, self._event_queue.now_s, action.kind, action.body))
                if action.kind.startswith("incident"):
                    self._on_incident_entry(action.kind, action.body)
        super()._execute(actions)

    def _on_incident_entry(self, kind: str, body: Any) -> None:
        number = int(body["number"])
        self._of_incident.setdefault(number, []).extend(failure for _, failure in self._waiting)
        self._waiting.clear()
        if kind == "incident_closed":
            self._record(self._of_incident.pop(number), str(body["resolution"]), str(body["reason"]), body)

    def _record(self, failures: Sequence[TraceFailure], how: str, reason: str, body: Any = None) -> None:
        """Record results. `body` is the closed incident, or None if there was none or the job ended first."""
        found = classify(
            FailureRecord(number=None, time_s=self._trace_s(), entries=[], incident=body or {}, closed=True)
        )
        self.found += [
            Resolved(failure=item, how=how, kept=found.resolved, stalled_s=found.stalled_s, reason=reason)
            for item in failures
        ]
