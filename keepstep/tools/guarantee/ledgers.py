"""Find, verify and deduplicate the ledgers for `keepstep guarantee`."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from keepstep.controller.verify_ledger import first_flaw, read
from keepstep.core.accounting.classify import Cause
from keepstep.core.accounting.guarantee import format_utc
from keepstep.core.accounting.job_history import JobHistory, read_history
from keepstep.errors import KeepstepError, UsageError
from keepstep.ledger.rundir import AccessDeniedError
from keepstep.ledger.store import Entry, Ledger, LedgerReader

NAME = "ledger.sqlite"
_Copy = tuple[Path, list[Entry]]


def parse_date(text: str, option: str) -> float:
    """Parse a date or time, in UTC by default, into Unix time. Raises UsageError."""
    try:
        when = datetime.fromisoformat(text)
    except ValueError:
        raise UsageError(f"{option} must be a date such as 2026-03-15, not {text!r}") from None
    return (when if when.tzinfo else when.replace(tzinfo=UTC)).timestamp()


def parse_percentage(text: str, option: str) -> float:
    """Parse a percentage, with or without "%", into a share from 0 to 1. Raises UsageError."""
    try:
        value = float(text.strip().removesuffix("%"))
    except ValueError:
        value = -1.0
    if not 0 <= value <= 100:
        raise UsageError(f"{option} must be a percentage from 0 to 100, not {text!r}")
    return value / 100


def ledger_at(path: Path) -> Path:
    """Return the ledger file for a path that is either a ledger or a run directory."""
    return path / NAME if path.is_dir() else path


def find(places: Iterable[Path]) -> list[Path]:
    """Return the ledgers at or below each path. Raises UsageError if a path has none."""
    found: list[Path] = []
    for place in places:
        below = _below(place) if place.is_dir() else [place]
        if not below or not below[0].exists():
            raise UsageError(f"there is no ledger at {place}")
        found += [path for path in below if path not in found]
    return found


def _below(folder: Path) -> list[Path]:
    """Return every ledger below `folder`.

    Raises AccessDeniedError if an unreadable folder may hide a ledger, whose failures the report would then miss.
    """
    closed: list[str] = []
    walked = os.walk(folder, onerror=lambda error: closed.append(error.filename))
    found = sorted(Path(at, NAME) for at, _, files in walked if NAME in files)
    runs = {path.parent for path in found}
    for path in map(Path, closed):
        if runs.isdisjoint(path.parents):
            raise AccessDeniedError(path)
    return found


def read_all(paths: Sequence[Path], as_of_s: float) -> tuple[list[dict[str, Any]], list[JobHistory]]:
    """Return a summary and the failure history of each ledger. Raises KeepstepError for a broken chain.

    Copies of a ledger, identified by the hash of the first entry, count once, as the longest copy.
    """
    chains: dict[str, _Copy] = {}
    for path in paths:
        with LedgerReader(path) as reader:
            checked, entries = reader.verify(), reader.entries()
        if checked.flaw is not None:
            raise KeepstepError(f"{path}: {checked.flaw}. No report was produced")
        if not entries:
            continue
        known, found = chains.get(entries[0].hash), (path, entries)
        chains[entries[0].hash] = found if known is None else _newer_copy(known, found)
    histories, summaries = [], []
    for path, entries in chains.values():
        history = read_history(
            ((one.sequence, one.time_s, one.kind, one.value()) for one in entries), as_of_s
        )
        histories.append(history)
        summaries.append(
            {
                "path": str(path),
                "job": history.job,
                "entries": len(entries),
                "head": entries[-1].hash,
                "from": format_utc(history.begun_s),
                "to": format_utc(history.last_s),
                "ended": history.ended,
            }
        )
    return summaries, histories


def _newer_copy(known: _Copy, found: _Copy) -> _Copy:
    """Return the more complete of two copies. Raises KeepstepError if they diverge within one term.

    Copies may diverge at a failover. The old controller's last entries were never acknowledged, so they had
    no effect, and the new controller does not have them.
    """
    shorter, longer = sorted((known, found), key=lambda copy: len(copy[1]))
    if longer[1][len(shorter[1]) - 1].hash == shorter[1][-1].hash:
        return longer
    earlier, later = sorted((known, found), key=lambda copy: _term(copy[1]))
    if _term(earlier[1]) == _term(later[1]):
        raise KeepstepError(
            f"{known[0]} and {found[0]} start as the same ledger but diverge: one was rewritten"
        )
    return later


def _term(entries: Sequence[Entry]) -> int:
    """Return the term of the last controller that wrote. Each failover increases it."""
    notes = (entry for entry in entries if entry.kind == "note" and '"term":' in entry.body)
    return max((int(entry.value().get("term", 1)) for entry in notes), default=1)


def verify_and_summarize(place: Path, heads: Sequence[str], public_key: Path | None) -> str:
    """Verify a ledger and return a summary. Raises KeepstepError for the first flaw."""
    path = ledger_at(place)
    LedgerReader(path).close()  # raises a more specific error if the file is not a ledger
    try:
        entries, head = read(str(path))
    except sqlite3.Error as error:
        raise KeepstepError(f"{path} is damaged: {error}") from None
    flaw = first_flaw(entries, head, heads)
    if flaw is not None:
        raise KeepstepError(f"{path}: {flaw}")
    summary = f"{path}: {len(entries)} entries, hash chain verified, head {head[1]}"
    if public_key is not None:
        from keepstep.ledger.signing import check_signatures

        summary += f"\n{check_signatures([Entry(*entry) for entry in entries], public_key)}"
    return summary


def add_correction(
    place: Path, number: int, *, because: str, by: str, cause: str | None, not_resolved: bool
) -> str:
    """Append a correction to a ledger and return a summary. Raises UsageError."""
    if cause is None and not not_resolved:
        raise UsageError("a correction requires --cause CAUSE, --not-resolved, or both")
    if cause is not None and cause not in [one.value for one in Cause]:
        raise UsageError(f"--cause must be one of {', '.join(Cause)}, not {cause!r}")
    path = ledger_at(place)
    with LedgerReader(path) as reader:
        numbers = {one.value().get("number") for one in reader.entries() if one.kind == "incident"}
    if number not in numbers:
        raise UsageError(f"{path} has no incident {number}")
    body: dict[str, Any] = {"about": "correction", "incident": number, "reason": because, "by": by}
    if cause is not None:
        body["cause"] = cause
    if not_resolved:
        body["resolved"] = False
    with Ledger(path) as ledger:
        entry = ledger.append("note", body)
    return f"entry {entry.sequence} corrects incident {number}; head {entry.hash}"
