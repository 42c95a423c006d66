"""Read a run directory's step report files in bounded chunks, for the dashboard on this or another node."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TypedDict

CHUNK_BYTES = 64 << 10
MAX_RANKS = 8
_NAMING_BYTES = 4096


class ReportChunk(TypedDict):
    """Lines of one rank's report file.

    `file` identifies the file by its first line, so that a file that several nodes share is read once. `end`
    is the offset at which to continue, and `more` says whether to do so at once.
    """

    rank: int
    file: str
    text: str
    end: int
    more: bool


def read_chunks(run_dir: Path, ranks: Sequence[int], cursors: Mapping[str, int]) -> list[ReportChunk]:
    """Return the next chunk of each rank that has new lines. `cursors` holds the last `end` by `file`.

    Raises:
        ValueError: If there are more than `MAX_RANKS` ranks.
        OSError: If a file exists but cannot be read.
    """
    if len(ranks) > MAX_RANKS:
        raise ValueError(f"at most {MAX_RANKS} ranks can be read at once")
    chunks = (_read_chunk(run_dir / "reports" / f"rank-{rank}.jsonl", rank, cursors) for rank in ranks)
    return [chunk for chunk in chunks if chunk is not None]


def _read_chunk(path: Path, rank: int, cursors: Mapping[str, int]) -> ReportChunk | None:
    try:
        with path.open("rb") as file:
            first = file.readline(_NAMING_BYTES)
            if not first.endswith(b"\n") and len(first) < _NAMING_BYTES:
                return None
            name = f"{rank}-{hashlib.sha256(first).hexdigest()[:16]}"
            offset = file.seek(cursors.get(name, 0))
            data = file.read(CHUNK_BYTES)
    except FileNotFoundError:
        return None
    full = len(data) == CHUNK_BYTES
    # An unfinished line waits for the next call. One that fills a chunk holds digests, and is split.
    size = data.rfind(b"\n") + 1 or (CHUNK_BYTES if full else 0)
    if not size:
        return None
    return ReportChunk(
        rank=rank, file=name, text=data[:size].decode(errors="replace"), end=offset + size, more=full
    )
