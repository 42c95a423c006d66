"""Ledgers for `keepstep guarantee`: found, checked before a figure is made of them, and told apart from copies."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from keepstep.controller.verify_ledger import first_flaw, read
from keepstep.core.accounting.classify import Cause
from keepstep.core.accounting.guarantee import moment
from keepstep.core.accounting.job_history import JobHistory, read_history
from keepstep.errors import KeepstepError, UsageError
from keepstep.ledger.rundir import NotForYou
from keepstep.ledger.store import Entry, Ledger, LedgerReader

NAME = "ledger.sqlite"
_Copy = tuple[Path, list[Entry]]


def moment_of(text: str, option: str) -> float:
    """A day or a moment, UTC unless it says otherwise, as Unix time. Raises UsageError."""
    try:
        when = datetime.fromisoformat(text)
    except ValueError:
        raise UsageError(f"{option} must be a date such as 2026-03-15, not {text!r}") from None
    return (when if when.tzinfo else when.replace(tzinfo=UTC)).timestamp()


def share_of(text: str, option: str) -> float:
    """A percentage, with or without its sign, from 0 to 1. Raises UsageError."""
    try:
        value = float(text.strip().removesuffix("%"))
    except ValueError:
        value = -1.0
    if not 0 <= value <= 100:
        raise UsageError(f"{option} must be a percentage from 0 to 100, not {text!r}")
    return value / 100


def ledger_at(path: Path) -> Path:
    """The ledger itself, or the one in a run directory."""
    return path / NAME if path.is_dir() else path


def find(places: Iterable[Path]) -> list[Path]:
    """Ledgers, those of run directories, and all below a folder. Raises UsageError when a place has none."""
    found: list[Path] = []
    for place in places:
        below = _below(place) if place.is_dir() else [place]
        if not below or not below[0].exists():
            raise UsageError(f"there is no ledger at {place}")
        found += [path for path in below if path not in found]
    return found


def _below(folder: Path) -> list[Path]:
    """Every ledger at any depth. Raises NotForYou for a folder that may hide one: a figure would lack its failures."""
    closed: list[str] = []
    walked = os.walk(folder, onerror=lambda error: closed.append(error.filename))
    found = sorted(Path(at, NAME) for at, _, files in walked if NAME in files)
    runs = {path.parent for path in found}
    for path in map(Path, closed):
        if runs.isdisjoint(path.parents):
            raise NotForYou(path)
    return found


def read_all(paths: Sequence[Path], as_of_s: float) -> tuple[list[dict[str, Any]], list[JobHistory]]:
    """What each ledger is, and its failures. Raises KeepstepError when a chain does not hold.

    Copies of one ledger count once, as the longest of them; the first entry's hash tells them.
    """
    chains: dict[str, _Copy] = {}
    for path in paths:
        with LedgerReader(path) as reader:
            checked, entries = reader.verify(), reader.entries()
        if checked.flaw is not None:
            raise KeepstepError(f"{path}: {checked.flaw}. No figure is made of it")
        if not entries:
            continue
        known, found = chains.get(entries[0].hash), (path, entries)
        chains[entries[0].hash] = found if known is None else _whole(known, found)
    histories, told = [], []
    for path, entries in chains.values():
        history = read_history(
            ((one.sequence, one.time_s, one.kind, one.value()) for one in entries), as_of_s
        )
        histories.append(history)
        told.append(
            {
                "path": str(path),
                "job": history.job,
                "entries": len(entries),
                "head": entries[-1].hash,
                "from": moment(history.begun_s),
                "to": moment(history.last_s),
                "ended": history.ended,
            }
        )
    return told, histories


def _whole(known: _Copy, found: _Copy) -> _Copy:
    """Of two copies the one that has all. Raises KeepstepError when they part.

    They may where another node took the controller's place: what the earlier one wrote last nobody had confirmed, so
    nothing followed from it, and the later one does not have it.
    """
    shorter, longer = sorted((known, found), key=lambda copy: len(copy[1]))
    if longer[1][len(shorter[1]) - 1].hash == shorter[1][-1].hash:
        return longer
    earlier, later = sorted((known, found), key=lambda copy: _term(copy[1]))
    if _term(earlier[1]) == _term(later[1]):
        raise KeepstepError(
            f"{known[0]} and {found[0]} begin as one ledger and go on differently: one was written anew"
        )
    return later


def _term(entries: Sequence[Entry]) -> int:
    """Of the controller that wrote last: each that takes another's place has a higher one."""
    notes = (entry for entry in entries if entry.kind == "note" and '"term":' in entry.body)
    return max((int(entry.value().get("term", 1)) for entry in notes), default=1)


def verified(place: Path, heads: Sequence[str], public_key: Path | None) -> str:
    """One line that says that the chain holds. Raises KeepstepError with the first flaw."""
    path = ledger_at(place)
    LedgerReader(path).close()  # what is no ledger is refused in its own words
    try:
        entries, head = read(str(path))
    except sqlite3.Error as error:
        raise KeepstepError(f"{path} is damaged: {error}") from None
    flaw = first_flaw(entries, head, heads)
    if flaw is not None:
        raise KeepstepError(f"{path}: {flaw}")
    told = f"{path}: {len(entries)} entries, the chain holds, head {head[1]}"
    if public_key is not None:
        from keepstep.ledger.signing import check_signatures

        told += f"\n{check_signatures([Entry(*entry) for entry in entries], public_key)}"
    return told


def add_correction(
    place: Path, number: int, *, because: str, by: str, cause: str | None, not_resolved: bool
) -> str:
    """Append it. Raises UsageError."""
    if cause is None and not not_resolved:
        raise UsageError("a correction says what was wrong: --cause CAUSE, --not-resolved, or both")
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
