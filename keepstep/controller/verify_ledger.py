"""Verify the hash chain of a Keepstep ledger: python3 verify_ledger.py LEDGER [HEAD ...]

Standalone, for Python 3.9 or later. Reports the first altered, removed or moved entry. Each HEAD is a hash
that was logged earlier, which a rewritten chain cannot contain. docs/reference/run-directory.md has the format.
"""

from __future__ import annotations

import hashlib
import json
import pathlib
import sqlite3
import sys
from collections.abc import Sequence
from typing import Any

GENESIS = "0" * 64
Row = tuple[Any, ...]  # sequence, time_ns, kind, body, previous, hash


def entry_hash(*entry: object) -> str:
    """Return the hex SHA-256 of [sequence, time_ns, kind, body, previous] as compact ASCII JSON."""
    return hashlib.sha256(json.dumps(entry, separators=(",", ":"), default=str).encode("ascii")).hexdigest()


def first_flaw(entries: Sequence[Row], head: tuple[int, str], heads: Sequence[str] = ()) -> str | None:
    """Describe the first invalid row of `entries`, or return None. `head` is (sequence, hash)."""
    previous = GENESIS
    for place, (sequence, time_ns, kind, body, before, digest) in enumerate(entries, 1):
        name = f"entry {place} ({repr(str(kind))[1:-1]})"  # a forged kind may hold control characters
        if sequence != place:
            return f"entry {place} is missing: {place - 1 or 'the start'} is followed by {sequence}"
        if entry_hash(sequence, time_ns, kind, body, before) != digest:
            for written in range(1, head[0] + 1):
                if entry_hash(written, time_ns, kind, body, before) == digest:
                    return f"{name} was moved: it was written as entry {written}"
            return f"{name} was altered: its hash does not match its content"
        if before != previous:
            follower = entries[place][4] if place < len(entries) else head[1]
            # The next entry confirms this one, so the previous entry is the forged one.
            if place > 1 and follower == digest:
                return f"entry {place - 1} was replaced: entry {place} links to a different entry"
            return f"{name} was replaced: it does not follow entry {place - 1}"
        previous = digest
    if not head[1]:
        return f"the ledger's head is missing: cannot confirm that entry {len(entries)} is the last one"
    if head[0] > len(entries):
        return f"entry {len(entries) + 1} is missing: the ledger ends with {len(entries)}, {head[0]} were written"
    if tuple(head) != (len(entries), previous):
        return f"entry {len(entries)} does not match the ledger's head"
    if absent := [known for known in heads if not any(entry[5].startswith(known) for entry in entries)]:
        return f"no entry has the hash {absent[0]}, which was printed earlier: the chain was rewritten"
    return None


def read(path: str) -> tuple[list[Row], tuple[int, str]]:
    """Read all entries and the head, (0, "") if missing, in one snapshot, which the open cursor `rows` holds."""
    file = pathlib.Path(path).resolve()
    tail = b"".join(near.read_bytes() for near in file.parent.iterdir() if near.name == f"{file.name}-tail")
    lines = [line for line in tail.split(b"\n")[:-1] if b"\0" not in line]  # without an unfinished write
    has_wal, has_shm = (pathlib.Path(f"{file}-{end}").exists() for end in ("wal", "shm"))  # up to release 0.5
    db = sqlite3.connect(f"{file.as_uri()}?mode=ro&immutable={not has_wal}&readonly_shm={has_shm}", uri=True)
    db.text_factory = lambda text: text.decode("utf-8", "replace")  # bad UTF-8 fails the hash check
    rows = db.execute("SELECT sequence, time_ns, kind, body, previous, hash FROM entries ORDER BY 1")
    head = db.execute("SELECT CAST(sequence AS INTEGER), CAST(hash AS TEXT) FROM head").fetchone() or (0, "")
    newer = [tuple(row) for line in lines for row in json.loads(line) if row[0] > head[0]]
    return [*rows, *newer], (newer[-1][0], newer[-1][5]) if newer else head


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    sys.tracebacklimit = 0  # SQLite's one-line error is enough
    rows, newest = read(sys.argv[1])
    flaw = first_flaw(rows, newest, sys.argv[2:])
    print(flaw or f"{len(rows)} entries, the chain holds, head {newest[1]}")
    sys.exit(flaw is not None)
