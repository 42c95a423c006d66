"""Find, verify and deduplicate the ledgers from which the guarantee is computed."""

from __future__ import annotations

import contextlib
import hashlib
import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from keepstep.core.accounting.guarantee import format_utc
from keepstep.core.accounting.job_history import JobHistory, Line, read_history
from keepstep.errors import KeepstepError, UsageError
from keepstep.inputs.messages import quoted
from keepstep.inputs.times import readings
from keepstep.ledger.rundir import AccessDeniedError, RunDirectory
from keepstep.ledger.store import ChainVerification, LedgerEntry, LedgerReader
from keepstep.system.paths import exists, is_dir, is_file

NAME = "ledger.sqlite"


@dataclass(frozen=True, slots=True, kw_only=True)
class _Copy:
    """What the report keeps of one ledger file. `content` is a digest of its incidents without their times."""

    path: Path
    first_hash: str
    chain: ChainVerification
    term: int
    content: bytes
    history: JobHistory


def parse_date(text: str, option: str) -> float:
    """Parse a date or time, in UTC by default, into Unix time. Raises UsageError."""
    with contextlib.suppress(ValueError, OverflowError):  # ISO 8601, in any year
        when = datetime.fromisoformat(text)
        return (when.astimezone(UTC) if when.tzinfo else when.replace(tzinfo=UTC)).timestamp()
    found = {moment.unix_s for moment in readings(text).values()}
    if len(found) > 1:
        raise UsageError(f"{option} {quoted(text)} is ambiguous: write the year first, such as 2026-03-15")
    if not found:
        raise UsageError(f"{option} must be a date such as 2026-03-15, not {quoted(text)}")
    return found.pop()


def ledger_at(path: Path) -> Path:
    """Return the ledger file for a path that is either a ledger or a run directory."""
    return path / NAME if is_dir(path) else path


def find(places: Iterable[Path]) -> list[Path]:
    """Return the ledgers at or below each path, and their successors after a failover.

    Raises UsageError if a path has none.
    """
    found: list[Path] = []
    for place in places:
        below = _below(place) if is_dir(place) else [place]
        if not below or not exists(below[0]):
            raise UsageError(f"there is no ledger at {place}")
        found += below
        if place.name == NAME and is_file(place):
            found.append(RunDirectory(place.parent).latest().ledger)
    return list(dict.fromkeys(found))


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


@contextlib.contextmanager
def verified(path: Path, heads: Sequence[str] = ()) -> Iterator[tuple[LedgerReader, ChainVerification]]:
    """Open a ledger whose chain holds and contains `heads`. The reader sees just that chain. Raises KeepstepError."""
    try:
        with LedgerReader(path) as reader, reader.frozen():
            chain = reader.verify(heads)
            if chain.flaw is not None:
                raise KeepstepError(f"{path}: {chain.flaw}")
            yield reader, chain
    except MemoryError:
        raise KeepstepError(f"{path} does not fit in this process's memory: raise the limit") from None


def history_of(
    path: Path,
    entries: Iterable[LedgerEntry],
    *,
    controller_gone: bool,
    as_of_s: float | None = None,
) -> JobHistory:
    """Return the history in a ledger's entries. Raises KeepstepError for one that no controller writes."""
    sequence = 0

    def lines() -> Iterator[Line]:
        nonlocal sequence
        for entry in entries:
            sequence = entry.sequence
            yield sequence, entry.time_s, entry.kind, entry.value()

    try:
        now_s = time.time() if as_of_s is None else as_of_s
        return read_history(lines(), now_s, controller_gone=controller_gone)
    except (AttributeError, LookupError, OverflowError, RecursionError, TypeError, ValueError):
        raise KeepstepError(f"{path}: entry {sequence} is not in a form that Keepstep writes") from None


def size_bytes(path: Path) -> int:
    """Return a ledger's size, which is the unit of progress in `read_all`."""
    return path.stat().st_size if exists(path) else 0


def read_all(
    paths: Sequence[Path], as_of_s: float, advance: Callable[[int], None] = lambda _: None
) -> tuple[list[dict[str, Any]], list[JobHistory]]:
    """Return a summary and the failure history of each ledger. Raises KeepstepError for a broken chain.

    Copies of a ledger, identified by the hash of the first entry, count once, as the most complete copy.
    """
    chains: dict[str, _Copy] = {}
    for path in paths:
        if (found := _read(path, as_of_s, advance)) is not None:
            known = chains.get(found.first_hash)
            chains[found.first_hash] = found if known is None else _newer_copy(known, found)
    first_with: dict[bytes, int] = {}
    summaries = []
    for place, copy in enumerate(chains.values()):
        original = first_with.setdefault(copy.content, place) if copy.content else place
        summaries.append(
            {
                "path": str(copy.path),
                "job": copy.history.job,
                "entries": copy.chain.entries,
                "head": copy.chain.head,
                "from": format_utc(copy.history.begun_s),
                "to": format_utc(copy.history.last_s),
                "ended": copy.history.ended,
                "lost": copy.history.lost,
                "same_incidents_as": None if original == place else original,
            }
        )
    return summaries, [copy.history for copy in chains.values()]


def _read(path: Path, as_of_s: float, advance: Callable[[int], None]) -> _Copy | None:
    """Verify and read one ledger. Returns None if it is empty."""
    gone = _controller_gone(path)  # first, or a job that ends in between would look lost
    size = size_bytes(path)
    with verified(path) as (reader, chain):
        if not chain.entries:
            advance(size)
            return None

        def with_progress() -> Iterator[LedgerEntry]:
            for done, entry in enumerate(reader.stream()):
                yield entry
                advance(size * (done + 1) // chain.entries - size * done // chain.entries)

        history = history_of(path, with_progress(), controller_gone=gone, as_of_s=as_of_s)
        content = b""
        for entry in reader.stream():
            if entry.kind == "incident_closed":
                content = hashlib.sha256(content + str(entry.body).encode()).digest()
        return _Copy(
            path=path,
            first_hash=next(reader.stream()).hash,
            chain=chain,
            term=_term(reader.stream()),
            content=content,
            history=history,
        )


def _controller_gone(path: Path) -> bool:
    """Return whether the ledger's run directory names no running controller, as `keepstep status` checks.

    The state is unknown for a ledger outside a run directory, and for another user's job.
    """
    file = path.resolve()
    try:
        return file.name == NAME and RunDirectory(file.parent).address() is None
    except AccessDeniedError:
        return False


def _newer_copy(known: _Copy, found: _Copy) -> _Copy:
    """Return the more complete of two copies. Raises KeepstepError if they diverge within one term.

    Copies may diverge at a failover. The old controller's last entries were never acknowledged, so they had
    no effect, and the new controller does not have them.
    """
    # Of two equal copies, the one beside a running controller knows that the job is not lost.
    shorter, longer = sorted((found, known), key=lambda copy: (copy.chain.entries, not copy.history.lost))
    with LedgerReader(longer.path) as reader, reader.frozen():
        shared = next(reader.stream(after=shorter.chain.entries - 1), None)
    if shared is not None and shared.hash == shorter.chain.head:
        return longer
    if known.term == found.term:
        raise KeepstepError(
            f"{known.path} and {found.path} start as the same ledger but diverge: one was rewritten, or they "
            "were corrected separately"
        )
    return max(known, found, key=lambda copy: copy.term)


def _term(entries: Iterable[LedgerEntry]) -> int:
    """Return the term of the last controller that wrote. Each failover increases it."""
    notes = (entry for entry in entries if entry.kind == "note" and '"term":' in entry.body)
    return max((int(entry.value().get("term", 1)) for entry in notes), default=1)


def verify_and_summarize(place: Path, heads: Sequence[str], public_key: Path | None) -> list[str]:
    """Verify a ledger and return the lines of a summary. Raises KeepstepError for the first flaw."""
    path = ledger_at(place)
    with verified(path, [head.strip().lower() for head in heads]) as (reader, chain):
        summary = [f"{path}: {chain.entries} entries, hash chain verified, head {chain.head}"]
        if public_key is not None:
            from keepstep.ledger.signing import check_signatures

            summary.append(check_signatures(reader.stream(), public_key))
    return summary
