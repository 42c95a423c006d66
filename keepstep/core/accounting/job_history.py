"""Extract a job's failures and node uptime from its ledger, for `classify` to evaluate.

A ledger without an end entry counts as a failure once its controller is known to be gone, or has missed its
hourly entries for a day. Corrections are not the controller's entries, so they never affect the job's times.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

from keepstep.core.accounting.attribution import Attribution
from keepstep.core.accounting.classify import FailureRecord
from keepstep.core.state.earlier_ledgers import EntryUpgrader
from keepstep.core.state.incident import REFUTED_NOTE
from keepstep.core.state.launch import STEPS_UNKNOWN

SILENT_S = 24 * 3600.0
Line = tuple[int, float, str, Mapping[str, Any]]  # sequence, Unix time in seconds, kind, body


@dataclass(slots=True, kw_only=True)
class NodeTime:
    """Total seconds that nodes belonged to the job, and how many of them they were down."""

    member_s: float = 0.0
    down_s: float = 0.0
    _since: dict[str, tuple[bool, float]] = field(default_factory=dict)  # node -> (up, since)

    def turn(self, node: str, up: bool | None, now_s: float) -> None:
        """Record that a node is now up, down or (None) no longer part of the job."""
        if node in self._since:
            was_up, since_s = self._since.pop(node)
            self.member_s += now_s - since_s
            self.down_s += 0.0 if was_up else now_s - since_s
        if up is not None:
            self._since[node] = (up, now_s)

    def close(self, now_s: float) -> None:
        for node in list(self._since):
            self.turn(node, None, now_s)


@dataclass(slots=True, kw_only=True)
class JobHistory:
    """The history of one job, in Unix time.

    Attributes:
        world_size: That of the job's start, or the largest of its range.
        sizes: The time and the new world size of each resize.
        last_s: The time of the controller's last entry.
        ended: The ledger has an end entry.
        lost: It has none, and that counts as a failure.
        unsettled_s: The time from which its failures may still change, because its controller is running or
            may yet return. None if they are final.
    """

    job: str = ""
    world_size: int = 0
    begun_s: float = 0.0
    last_s: float = 0.0
    ended: bool = False
    lost: bool = False
    unsettled_s: float | None = None
    steps: int = 0
    failures: list[FailureRecord] = field(default_factory=list)
    nodes: NodeTime = field(default_factory=NodeTime)
    checkpoints: list[tuple[float, Mapping[str, Any]]] = field(default_factory=list)  # times and notes
    sizes: list[tuple[float, int]] = field(default_factory=list)

    @property
    def last_size(self) -> int:
        return self.sizes[-1][1] if self.sizes else self.world_size

    def gpu_s(self, from_s: float, to_s: float) -> float:
        """Return the ranks' total time within a period."""
        marks = [(self.begun_s, self.world_size), *self.sizes, (self.last_s, 0)]
        return sum(
            size * max(0.0, min(end_s, to_s) - max(start_s, from_s))
            for (start_s, size), (end_s, _) in pairwise(marks)
        )


def read_history(lines: Iterable[Line], as_of_s: float, *, controller_gone: bool = False) -> JobHistory:
    """Read a ledger's failures, oldest first.

    Args:
        as_of_s: The present, not the end of a reporting period.
        controller_gone: No controller is running for this ledger.
    """
    reader = _Reader()
    upgrader = EntryUpgrader()
    for sequence, time_s, kind, body in lines:
        reader.take(sequence, time_s, kind, upgrader.upgrade(kind, body))
    return reader.finish(as_of_s, controller_gone)


class _Reader:
    def __init__(self) -> None:
        self.history = JobHistory()
        self._by_number: dict[int, FailureRecord] = {}
        self._attribution = Attribution()
        self._places: dict[int, tuple[str, int]] = {}
        self._world_s = 0.0  # when the script last started
        self._stalled_s = 0.0  # time in incidents since then
        self._launched_s = 0.0  # when the ranks' processes last started
        self._ran_s = 0.0  # how long the script had run before the newest incident
        self._last = 0
        self._is_test = False
        self._stalled_at_stop_s = 0.0
        self._start_step = 0  # with which it started
        self._saved: tuple[int, float] | None = None  # the newest checkpoint's step and time

    def take(self, sequence: int, time_s: float, kind: str, body: Mapping[str, Any]) -> None:
        history = self.history
        about = body.get("about") if kind == "note" else None
        if about == "correction":
            self._correct(sequence, body)
            return
        if about == "controller" and not history.ended and self._last and time_s - history.last_s > SILENT_S:
            self._lose("its controller stopped writing and returned more than a day later")
        history.begun_s, history.last_s = history.begun_s or time_s, time_s
        self._last = sequence
        match kind:
            case "job":
                history.job, history.world_size = str(body["job"]), int(body["world_size"])
                self._is_test = bool(body.get("test"))
            case "generation":
                if body.get("fresh"):
                    self._world_s, self._stalled_s = time_s, 0.0
                    self._start_step = int(body.get("start_step", 0))
                    self._saved = (self._start_step, time_s) if self._start_step else None
            case "incident" | "incident_phase" | "incident_closed":
                self._incident(sequence, time_s, kind, body)
            case "note":
                self._attribution.note(body)
                self._note(sequence, time_s, body)
            case "end":
                self._end(sequence, time_s, body)

    def _incident(self, sequence: int, time_s: float, kind: str, body: Mapping[str, Any]) -> None:
        number = int(body["number"])
        record = self._by_number.get(number)
        if record is None:
            record = self._by_number[number] = FailureRecord(
                number=number,
                time_s=time_s,
                entries=[],
                places=self._places,
                world_size=self.history.last_size,
                is_test=self._is_test,
            )
            self.history.failures.append(record)
            self._ran_s = time_s - max(self._launched_s, self._world_s)
        record.entries.append(sequence)
        record.incident, record.closed = body, kind == "incident_closed"
        self._attribution.explain(record)
        if not record.step_s:
            steps = max((int(victim.get("step", 0)) for victim in record.victims), default=0)
            record.step_s = self._pace(record.time_s, steps)
        if (is_unknown := (body.get("evidence") or {}).get(STEPS_UNKNOWN)) is not None:
            record.uncounted_s = self._ran_s if is_unknown else 0.0
        if record.closed:
            self._stalled_s += min(float(body.get("total_s") or 0.0), time_s - self._world_s)
        for victim in record.victims:
            if victim.get("cause") == "node" and kind != "incident_closed":
                self.history.nodes.turn(str(victim["node"]), False, time_s)

    def _correct(self, sequence: int, body: Mapping[str, Any]) -> None:
        if (record := self._by_number.get(int(body["incident"]))) is not None:
            record.entries.append(sequence)
            record.corrections.append(body)

    def _note(self, sequence: int, time_s: float, body: Mapping[str, Any]) -> None:
        match body.get("about"):
            case "node":
                self.history.nodes.turn(str(body["node"]), True, time_s)
            case "worker":
                self._places[int(body["worker"])] = (str(body["node"]), int(body["slot"]))
                self.history.nodes.turn(str(body["node"]), True, time_s)
            case "checkpoint":
                self.history.checkpoints.append((time_s, body))
                if body["event"] == "saved":
                    self._saved = (int(body["step"]), time_s - float(body["seconds"]))
                    if body.get("trigger") == "stop":  # the ranks have reached another step after all
                        self._stalled_at_stop_s = 0.0
            case "launch":
                self._launched_s = time_s
            case "resize":
                self.history.sizes.append((time_s, int(body["world_size"])))
            case "stalled_at_stop":
                self._stalled_at_stop_s = float(body["seconds"])
            case "left":
                self.history.nodes.turn(str(body["node"]), None, time_s)
            case about if about == REFUTED_NOTE and (record := self._by_number.get(int(body["incident"]))):
                record.entries.append(sequence)
                record.refuted = str(body["reason"]) or "the suspicion was wrong"
                record.returned_nodes.update(filter(None, [body.get("node")]))
            case "evidence" if (record := self._by_number.get(int(body["incident"]))) is not None:
                nodes = body.get("nodes") or ()
                record.entries.append(sequence)
                record.blame = body.get("blame") or {}
                culprits = {victim.get("node") for victim in record.victims}
                record.kernel = [
                    line for n in nodes if n.get("node") in culprits for line in n.get("notable") or ()
                ]
                record.folders = [str(node["folder"]) for node in nodes if node.get("folder")]

    def _end(self, sequence: int, time_s: float, body: Mapping[str, Any]) -> None:
        history = self.history
        history.ended, history.steps = True, int(body.get("steps", 0))
        history.nodes.close(time_s)
        newest = history.failures[-1] if history.failures else None
        resolution = newest.incident.get("resolution") if newest is not None else None
        if newest is not None and resolution in ("unresolved", "unprotected", "observed", "after_training"):
            newest.end, newest.saved_step = body, self._saved_step
            newest.entries.append(sequence)
            newest.step_s = newest.step_s or self._pace(time_s, history.steps)
        elif body.get("exit_code"):
            self._without_incident(sequence, time_s, body)
        if body.get("by") == "stop" and history.failures and history.failures[-1].end is body:
            history.failures[-1].stalled_at_stop_s = self._stalled_at_stop_s

    def _without_incident(self, sequence: int, time_s: float, end: Mapping[str, Any]) -> None:
        self.history.failures.append(
            FailureRecord(
                number=None,
                time_s=time_s,
                entries=[sequence],
                end=end,
                saved_step=self._saved_step,
                closed=True,
                world_size=self.history.last_size,
                is_test=self._is_test,
                step_s=self._pace(time_s, int(end.get("steps", 0))),
                uncounted_s=self._trained_s(time_s) if end.get(STEPS_UNKNOWN) else 0.0,
            )
        )

    @property
    def _saved_step(self) -> int | None:
        return None if self._saved is None else self._saved[0]

    def _trained_s(self, now_s: float) -> float:
        """Return the time since the script started, excluding incidents, or 0.0 if unknown."""
        return max(0.0, now_s - self._world_s - self._stalled_s) if self._world_s else 0.0

    def _pace(self, now_s: float, steps: int) -> float:
        """Return the average step time since the script started, or 0.0 if unknown."""
        return self._trained_s(now_s) / trained if (trained := steps - self._start_step) > 0 else 0.0

    def _lose(self, why: str) -> None:
        """Count the job as lost at the controller's last entry, or in the incident that was open then."""
        history = self.history
        end = {"exit_code": 1, "reason": why}
        newest = history.failures[-1] if history.failures else None
        if newest is not None and not newest.closed:
            newest.incident = {**newest.incident, "resolution": "unresolved"}
            newest.closed, newest.end = True, end
        else:
            self._without_incident(self._last, history.last_s, end)
        lost = history.failures[-1]
        lost.uncounted_s = self._trained_s(lost.time_s)
        if self._saved is not None:
            lost.uncounted_s = min(lost.uncounted_s, max(0.0, lost.time_s - self._saved[1]))
        self._world_s = 0.0

    def finish(self, as_of_s: float, controller_gone: bool) -> JobHistory:
        history = self.history
        history.nodes.close(history.last_s)
        if history.ended:
            return history
        silent = as_of_s - history.last_s > SILENT_S
        if not silent:
            history.unsettled_s = min(
                [history.last_s, *(one.time_s for one in history.failures if not one.closed)]
            )
        history.lost = silent or controller_gone
        if history.lost:
            how = "stopped writing and never returned" if silent else "is no longer running"
            self._lose(f"the ledger has no end entry: its controller {how}")
        return history
