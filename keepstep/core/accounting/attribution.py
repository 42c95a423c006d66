"""Trace each incident to the health signal or the drain that led to it, in time independent of their number."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from keepstep.core.accounting.classify import FailureRecord
from keepstep.core.accounting.health_warnings import Meaning, meaning_of

REPEAT_S = 24 * 3600.0


@dataclass(slots=True, kw_only=True)
class _Decision:
    """A decision of the policy. `incident` is the first that it led to."""

    signal: Mapping[str, Any]
    meaning: Meaning
    incident: int | None = None


class Attribution:
    """Follows the notes of one ledger, in order, and explains its incidents."""

    def __init__(self) -> None:
        self._decisions: dict[int, _Decision] = {}  # by number
        self._in_maintenance: set[str] = set()
        self._lost_in_maintenance: dict[Any, bool] = {}  # by worker
        self._warned: dict[str, tuple[int | None, float]] = {}  # warning -> its first incident, latest time

    def note(self, body: Mapping[str, Any]) -> None:
        match body.get("about"):
            case "policy" if not body.get("dry_run"):
                signal = body["signal"]
                self._decisions[body["decision"]] = _Decision(signal=signal, meaning=meaning_of(signal))
            case "drain":
                decision = self._decisions.get(body["decision"])
                if decision is None or decision.meaning is not Meaning.FAULT:
                    self._in_maintenance.add(str(body["node"]))
            case "undrain" | "worker":
                self._in_maintenance.discard(str(body["node"]))

    def explain(self, record: FailureRecord) -> None:
        """Set `health`, `in_maintenance` and `repeats` from the record's latest entry."""
        decisions = self._decisions_behind(record)
        faults = [one for one in decisions if one.meaning is Meaning.FAULT]
        record.health = next((one.signal for one in (*faults, *decisions)), {})
        planned = [self._was_planned(victim) for victim in record.victims]
        record.in_maintenance = bool(planned) and all(planned)
        if record.closed:
            earlier = [self._first_incident(one, record) for one in faults]
            if earlier and record.number not in earlier and not record.victims:
                record.repeats = earlier[0]

    def _decisions_behind(self, record: FailureRecord) -> list[_Decision]:
        """Return the decisions that rebuilt or migrated its ranks.

        The death of another rank during a migration is not attributed to them, nor a failure that has caused them.
        """
        lost = {victim.get("rank") for victim in record.victims}
        moves = [move for move in record.moves if not lost or move.get("rank") in lost]
        victims = [victim for victim in record.victims if not victim.get("may_follow_peer")] or record.victims
        numbers = [subject["decision"] for subject in (*victims, *moves)]
        return [self._decisions[number] for number in numbers if number in self._decisions]

    def _was_planned(self, victim: Mapping[str, Any]) -> bool:
        """Return whether the victim's node was in maintenance, or the policy killed it without a fault."""
        if (decision := self._decisions.get(victim["decision"])) is not None:
            return decision.meaning is not Meaning.FAULT
        drained = victim.get("node") in self._in_maintenance
        return self._lost_in_maintenance.setdefault(victim.get("worker"), drained)

    def _first_incident(self, decision: _Decision, record: FailureRecord) -> int | None:
        """Return the first incident of this warning. It is the same warning until it has paused for a day."""
        warning = repr([decision.signal.get(name) for name in ("node", "slot", "kind", "code")])
        if decision.incident is None:
            first, last_s = self._warned.get(warning, (None, 0.0))
            recent = first is not None and record.time_s - last_s < REPEAT_S
            decision.incident = first if recent else record.number
        self._warned[warning] = (decision.incident, record.time_s)
        return decision.incident
