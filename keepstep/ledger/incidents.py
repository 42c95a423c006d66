"""Builds incident summaries from ledger entries, for both running and finished jobs.

Every incident entry carries the incident's number, and later entries update earlier ones. The contents are
not validated.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from keepstep.core.state.incident import RECOVERED, WARM_UP
from keepstep.ledger.store import LedgerEntry, LedgerReader

PHASES = ("detect", "decide", "warm_up", "connect", "vote", "restore", "transfer", "resume")
_OPTIONAL_PHASES = ("warm_up", "restore")
_KINDS = ("incident", "incident_phase", "incident_closed")


class IncidentIndex:
    """All incidents of a job. An incident's `state` is open, closed, or observed (no action taken in observe
    mode).
    """

    def __init__(self) -> None:
        self._incidents: dict[int, dict[str, Any]] = {}
        self._dropped: set[int] = set()
        # Called with "incident.opened" or "incident.closed" and the incident, or "job.ended" and the end
        # entry's body.
        self.on_change: Callable[[str, Mapping[str, Any]], None] | None = None

    @classmethod
    def from_entries(cls, entries: Iterable[LedgerEntry]) -> IncidentIndex:
        """Build the index from all entries of a ledger."""
        index = cls()
        for entry in entries:
            index.read(entry)
        return index

    def read(self, entry: LedgerEntry) -> None:
        """Add a stored entry. Irrelevant kinds, such as large generation entries, are not parsed."""
        if entry.kind in (*_KINDS, "note", "end"):
            self.add(entry.kind, entry.value(), entry.time_s)

    def add(self, kind: str, body: Mapping[str, Any], time_s: float) -> None:
        """Add an entry written at Unix time `time_s`. Only incident, diagnostics and end entries have an
        effect.
        """
        if kind == "end":
            self.ended(body)
        if kind == "note" and body.get("about") == "evidence":
            self._add_diagnostics(body)
        if kind not in _KINDS:
            return
        number = body.get("number", body.get("incident"))
        if not isinstance(number, int) or number in self._dropped:
            return
        found = self._incidents.setdefault(number, {"number": number, "state": "open", "time_s": time_s})
        phase, phases = body.get("phase"), dict(found.get("phases_s", {}))
        if "bit_exact" in body:
            # This body is complete, and lacks "unverified" once the recovery is known to be inexact.
            found.pop("unverified", None)
        found.update({key: value for key, value in body.items() if key not in ("incident", "phases_s")})
        phases.update(body.get("phases_s") or {})
        if isinstance(phase, str) and isinstance(body.get("duration_s"), (int, float)):
            phases[phase] = body["duration_s"]
        found["phases_s"] = phases
        if kind == "incident_closed":
            found["state"] = "observed" if found.get("resolution") == "observed" else "closed"
        recovered = found["state"] == "closed" and found.get("resolution") in RECOVERED
        if found.get("bit_exact") and not recovered:
            found["bit_exact"] = False  # the ledger has true while it is open, and so had 0.2.0 after a loss
        if self.on_change is not None and kind in ("incident", "incident_closed"):
            self.on_change("incident.opened" if kind == "incident" else "incident.closed", dict(found))

    def ended(self, body: Mapping[str, Any]) -> None:
        """Notify `on_change` that the job has ended. `body` has the format of the ledger's end entry."""
        if self.on_change is not None:
            self.on_change("job.ended", body)

    def _add_diagnostics(self, body: Mapping[str, Any]) -> None:
        """Attach diagnostics to an incident: `blame`, and the rank states and file locations under
        `gathered`.
        """
        found = self._incidents.get(int(body["incident"]))
        if found is not None:
            found["blame"] = body.get("blame")
            found["gathered"] = {name: body.get(name) for name in ("generation", "stands", "nodes")}

    def all(self) -> list[dict[str, Any]]:
        """Return all incidents, oldest first."""
        return [self._incidents[number] for number in sorted(self._incidents)]

    def get(self, number: int) -> dict[str, Any] | None:
        return self._incidents.get(number)

    def newest(self) -> dict[str, Any] | None:
        return self._incidents[max(self._incidents)] if self._incidents else None

    def count(self) -> int:
        return len(self._incidents) + len(self._dropped)

    def keep_only_newest(self) -> None:
        """Drop the other incidents, which are then only counted."""
        for number in sorted(self._incidents)[:-1]:
            del self._incidents[number]
            self._dropped.add(number)


def resumed_inexactly(incident: Mapping[str, Any]) -> bool:
    """Return whether training continued after an incident, from a state that is known to differ."""
    resumed = incident["state"] == "closed" and incident.get("resolution") in (*RECOVERED, "rollback")
    return resumed and not incident.get("bit_exact", True) and "unverified" not in incident


def labeled_phases(incident: Mapping[str, Any]) -> list[tuple[str, float]]:
    """Return an incident's phases in order, each with the name to show and its seconds."""
    phases = incident.get("phases_s") or {}
    labels = {"warm_up": "warm-up"}
    if "warm_up" not in phases:
        if (incident.get("evidence") or {}).get(WARM_UP):  # release 0.2.0 counted it as connecting
            labels["connect"] = "warm-up"
    elif incident.get("steps_recomputed") and incident.get("resolution") in RECOVERED:
        labels["resume"] = "repeated step"
    names = [
        name for name in dict.fromkeys((*PHASES, *phases)) if name in phases or name not in _OPTIONAL_PHASES
    ]
    return [(labels.get(name, name), float(phases.get(name, 0.0))) for name in names]


def read_incidents(run_dir: Path) -> list[dict[str, Any]]:
    """Return the incidents in a run directory, oldest first. Raises UsageError if it has no ledger."""
    with LedgerReader(run_dir / "ledger.sqlite") as reader:
        return IncidentIndex.from_entries(reader.stream()).all()
