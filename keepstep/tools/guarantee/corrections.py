"""Append a correction to a ledger, for `keepstep guarantee correct`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from keepstep.client.ledgers import history_of, verified
from keepstep.core.accounting.classify import Cause, classify
from keepstep.errors import UsageError
from keepstep.escaping import has_controls
from keepstep.inputs.messages import quoted
from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.store import Ledger
from keepstep.system.paths import is_dir


def add_correction(
    place: Path, number: int, *, because: str, by: str, cause: str | None, not_resolved: bool
) -> str:
    """Append a correction to the job's latest ledger and return a summary. Raises UsageError."""
    body: dict[str, Any] = {
        "about": "correction",
        "incident": number,
        "by": _one_line(by, "--by", "name the author of the correction"),
        "reason": _one_line(because, "--because", "give the reason for the correction"),
    }
    if cause is None and not not_resolved:
        raise UsageError("a correction requires --cause CAUSE, --not-resolved, or both")
    if cause is not None:
        if cause not in list(Cause):
            raise UsageError(f"--cause must be one of {', '.join(Cause)}, not {quoted(cause)}")
        body["cause"] = cause
    if not_resolved:
        body["resolved"] = False
    path = RunDirectory(place).latest().ledger if is_dir(place) else place
    with verified(path) as (reader, _):
        history = history_of(path, reader.stream(), controller_gone=True)
    record = next((one for one in history.failures if one.number == number), None)
    if record is None:
        raise UsageError(f"{path} has no incident {number}")
    with Ledger(path) as ledger:
        entry = ledger.append("note", body)
    record.corrections.append(body)
    exempt = classify(record).exempt
    effect = f", which still does not count as a failure ({exempt})" if exempt else ""
    return f"entry {entry.sequence} corrects incident {number}{effect}; head {entry.hash}"


def _one_line(text: str, option: str, purpose: str) -> str:
    if has_controls(text):
        raise UsageError(f"{option} must be one line without control characters, not {quoted(text)}")
    if not any(letter.isalnum() for letter in text):
        raise UsageError(f"{option} must {purpose}, not {quoted(text)}")
    return text.strip()
