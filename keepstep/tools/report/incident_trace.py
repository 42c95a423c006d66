"""Export an incident as a timeline for Perfetto and chrome://tracing.

The output is the JSON object form of Google's Trace Event Format, with a row of phases, a row per rank, and
arrows for state transfers. Times come from the ledger. Phases that older ledgers do not timestamp are drawn
in order, starting at the announcement of the new generation.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median_high
from typing import Any

from keepstep.client.views.incident import member_parts
from keepstep.core.state.incident import announced_after_s
from keepstep.core.state.incident_text import format_outcome
from keepstep.core.text import size
from keepstep.errors import UsageError

PROCESS = 1  # the incident is one process in the viewer; its main thread has the same ID


@dataclass(frozen=True, slots=True, kw_only=True)
class Span:
    """An interval, in seconds on the controller's clock. The spans of a row are disjoint or nested."""

    name: str
    start_s: float
    end_s: float
    facts: Mapping[str, Any] = field(default_factory=dict)


def write_trace(incident: Mapping[str, Any], out: Path) -> str:
    """Write the trace and return a message for the user. Raises UsageError if it cannot be written."""
    draft = out.with_name(f".{out.name}.{os.getpid()}")
    try:
        draft.write_text(json.dumps(trace(incident)), encoding="utf-8")
        draft.rename(out)
    except OSError as error:
        draft.unlink(missing_ok=True)
        raise UsageError(f"cannot write {out}: {error.strerror or error}") from None
    return f"{out}: incident {incident['number']}; open it in https://ui.perfetto.dev or chrome://tracing"


def trace(incident: Mapping[str, Any]) -> dict[str, Any]:
    """Build the trace. Times are in microseconds since the first event, whose date is in `otherData`."""
    rows = _Rows(incident)
    # Viewers show the thread ID after the name, so make rank 3's ID end in 3. IDs 0 and 1 are reserved.
    first = 10 ** max(2, len(str(max(rows.by_rank, default=0))))
    threads = {PROCESS: ("phases", _phases(incident))}
    threads |= {first + rank: (f"rank {rank}", row) for rank, row in sorted(rows.by_rank.items())}
    threads |= {
        2 * first + worker: (f"worker {worker}, which left", row) for worker, row in rows.left.items()
    }
    starts = [span.start_s for _, row in threads.values() for span in row]
    origin_s = min(starts, default=_started_s(incident))
    events = [_named("process_name", PROCESS, name=f"incident {incident['number']}")]
    for thread, (name, row) in threads.items():
        events += [
            _named("thread_name", thread, name=name),
            _named("thread_sort_index", thread, sort_index=thread),
            *(_complete(span, thread, origin_s) for span in row),
        ]
    events += _arrows(incident, rows, first, origin_s)
    return {
        "displayTimeUnit": "ms",
        "otherData": {
            "incident": incident["number"],
            "reason": incident.get("reason", ""),
            "outcome": format_outcome(incident),
            "unix_time_of_0_s": incident["time_s"] - (incident["opened_s"] - origin_s),
            **({"clocks": "; ".join(incident["clock_notes"])} if "clock_notes" in incident else {}),
        },
        "traceEvents": events,
    }


# ---- spans ----------------------------------------------------------------------------------------


def _started_s(incident: Mapping[str, Any]) -> float:
    return min(float(incident["opened_s"]), float(incident["first_evidence_s"]))


def _announced_s(incident: Mapping[str, Any]) -> float:
    """Return when the resolving generation was announced. Without one, return the last known time."""
    if not incident.get("generations"):
        return float(incident.get("closed_s") or incident["opened_s"])
    return float(incident["opened_s"]) + announced_after_s(incident)


def _phases(incident: Mapping[str, Any]) -> list[Span]:
    """Return the phases back to back, as `keepstep incidents show` draws them."""
    from keepstep.ledger.incidents import labeled_phases

    at_s = _started_s(incident)
    found: list[Span] = []
    facts = {"reason": incident.get("reason", ""), "blame": (incident.get("blame") or {}).get("text", "")}
    for name, seconds in labeled_phases(incident):
        if seconds > 0:
            found.append(
                Span(name=name, start_s=at_s, end_s=at_s + seconds, facts=facts if not found else {})
            )
        at_s += seconds
    return found


class _Rows:
    """The spans of every rank, outermost first, and of workers that were migration sources."""

    def __init__(self, incident: Mapping[str, Any]) -> None:
        self.by_rank: dict[int, list[Span]] = {}
        self.left: dict[int, list[Span]] = {}
        self.rank_of: dict[int, int] = {}
        self._announced_s = _announced_s(incident)
        self._replacements = set((incident.get("replacements") or {}).values())
        begun_s: dict[int, float] = {}
        for member in incident.get("members") or ():
            worker, rank = int(member["worker"]), member.get("rank")
            row = self._member_spans(member)
            if rank is None:
                self.left[worker] = row
                continue
            self.by_rank[int(rank)], self.rank_of[worker] = row, int(rank)
            begun_s[int(rank)] = row[0].start_s
        for rank, before in self._before(incident):
            end_s = min(before.end_s, begun_s.get(rank, before.end_s))
            if end_s > before.start_s:
                cut = Span(name=before.name, start_s=before.start_s, end_s=end_s, facts=before.facts)
                self.by_rank.setdefault(rank, []).append(cut)

    def _member_spans(self, member: Mapping[str, Any]) -> list[Span]:
        """Return a member's spans from the announcement to its first new step."""
        facts = {}
        if member.get("bytes"):
            sources = ", ".join(str(source) for source in member.get("sources") or ())
            transfer_s = float(member.get("transfer_s") or 0.0)
            rate = f"{size(member['bytes'] / transfer_s)}/s" if transfer_s else ""
            origin = (
                {"from the mirror on": member["mirror"]} if "mirror" in member else {"from workers": sources}
            )
            facts = {"state": size(member["bytes"]), **origin, "rate": rate}
        parts = [
            Span(
                name=name,
                start_s=self._announced_s + start_s,
                end_s=self._announced_s + end_s,
                facts=facts if name == "transfer" else {},
            )
            for name, start_s, end_s in member_parts(member)
        ]
        last_s = max((part.end_s for part in parts), default=self._announced_s)
        resumed_s = self._announced_s + float(member.get("resumed_s") or 0.0)
        if resumed_s > last_s:
            parts.append(Span(name="first new step", start_s=last_s, end_s=resumed_s))
        whole = Span(
            name=f"worker {member['worker']}"
            + (" takes over" if member["worker"] in self._replacements else ""),
            start_s=min([self._announced_s, *(part.start_s for part in parts)]),
            end_s=max(last_s, resumed_s),
        )
        return [whole, *parts]

    def _before(self, incident: Mapping[str, Any]) -> Iterator[tuple[int, Span]]:
        """Yield (rank, span) for the time before the announcement: lost, waiting, or preparing a migration."""
        end_s = self._announced_s
        gone = set()
        for victim in incident.get("victims") or ():
            gone.add(int(victim["rank"]))
            lost_s = victim.get("lost_s")
            yield (
                int(victim["rank"]),
                Span(
                    name=f"worker {victim['worker']} is lost",
                    start_s=_started_s(incident) if lost_s is None else float(lost_s),
                    end_s=end_s,
                    facts={"reason": victim["reason"], "node": victim["node"], "step": victim["step"]},
                ),
            )
        for move in (incident.get("evidence") or {}).get("moves") or ():
            ready_s, rank = float(move.get("ready_s") or 0.0), int(move["rank"])
            name = f"worker {move['target']} prepares, worker {move['source']} trains"
            if ready_s > move["asked_s"] and rank not in gone:
                facts = {"why": move["reason"], "pre-copied": size(move.get("copied_bytes") or 0)}
                yield rank, Span(name=name, start_s=float(move["asked_s"]), end_s=ready_s, facts=facts)
        # Rank states are captured just before the first announcement, whose time is known only if it was the
        # only one.
        states = (incident.get("gathered") or {}).get("stands") or ()
        if len(incident.get("generations") or ()) != 1 or incident.get("cause") == "migration":
            return
        # Corrected times tell how much earlier or later than the typical node each one captured them.
        taken_s = {one["node"]: one["corrected_taken_s"] for one in states if "corrected_taken_s" in one}
        typical_s = median_high(taken_s.values() or [0.0])
        for state in states:
            if state["alive"] and state["waited_s"] and state["rank"] not in gone:
                facts = {
                    "step": state["step"],
                    "phase": str(state["phase"]).lower(),
                    "at": state.get("at", ""),
                }
                later_s = state.get("corrected_taken_s", typical_s) - typical_s
                start_s = end_s + later_s - float(state["waited_s"])
                yield (
                    int(state["rank"]),
                    Span(name="waits for others", start_s=start_s, end_s=end_s, facts=facts),
                )


# ---- the format -----------------------------------------------------------------------------------


def _named(kind: str, thread: int, **args: Any) -> dict[str, Any]:
    return {"ph": "M", "name": kind, "pid": PROCESS, "tid": thread, "args": args}


def _microseconds(seconds: float) -> float:
    """Convert to microseconds, in whole nanoseconds so that no inner span ends after its outer one."""
    return round(seconds * 1e9) / 1000


def _complete(span: Span, thread: int, origin_s: float) -> dict[str, Any]:
    start_us, end_us = _microseconds(span.start_s - origin_s), _microseconds(span.end_s - origin_s)
    facts = {name: value for name, value in span.facts.items() if value not in ("", None)}
    return {
        "ph": "X", "cat": "keepstep", "name": span.name, "pid": PROCESS, "tid": thread,
        "ts": start_us, "dur": round(end_us - start_us, 3), "args": facts,
    }  # fmt: skip


def _arrows(incident: Mapping[str, Any], rows: _Rows, first: int, origin_s: float) -> list[dict[str, Any]]:
    """Return flow events from the source rank to the target rank of each state transfer."""
    events: list[dict[str, Any]] = []
    for member in incident.get("members") or ():
        target = rows.rank_of.get(int(member["worker"]))
        copies = [] if target is None else [span for span in rows.by_rank[target] if span.name == "transfer"]
        for source in member.get("sources") or ():
            source_rank = rows.rank_of.get(int(source))
            if not copies or source_rank is None or target is None:
                continue
            whole, copy = rows.by_rank[source_rank][0], copies[0]
            common = {"cat": "transfer", "name": "state", "id": len(events) // 2 + 1, "pid": PROCESS}
            for kind, rank, at_s in (
                ({"ph": "s"}, source_rank, min(copy.start_s, whole.end_s)),
                ({"ph": "f", "bp": "e"}, target, copy.start_s),
            ):
                events.append({**kind, "tid": first + rank, "ts": _microseconds(at_s - origin_s), **common})
    return events
