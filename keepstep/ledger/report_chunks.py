"""Read a run directory's step report files in bounded chunks, for a reader on this or another node."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TypedDict

from keepstep.core.retention import CUT_SUFFIX, OLDER_SUFFIX, SAMPLED_RANKS
from keepstep.system.paths import exists

CHUNK_BYTES = 64 << 10
_LOCAL_CHUNK_BYTES = 512 << 10
_FILE_NAME = re.compile(r"rank-(\d+)\.jsonl")
_NAMING_BYTES = 4096


class ReportChunk(TypedDict):
    """Lines of one rank's report file.

    `file` identifies the file by its first line, so that a file that several nodes share is read once. `end`
    is the offset at which to continue, and `more` says whether to do so at once. `is_cut` says that the
    lines before these have been removed.
    """

    rank: int
    file: str
    text: str
    end: int
    more: bool
    is_cut: bool


def read_chunks(run_dir: Path, ranks: Sequence[int], cursors: Mapping[str, int]) -> list[ReportChunk]:
    """Return the next chunk of each rank that has new lines. `cursors` holds the last `end` by `file`.

    Raises:
        ValueError: If there are more than `SAMPLED_RANKS` ranks.
        OSError: If a file exists but cannot be read.
    """
    if len(ranks) > SAMPLED_RANKS:
        raise ValueError(f"at most {SAMPLED_RANKS} ranks can be read at once")
    chunks = (_next_chunk(run_dir, rank, cursors, CHUNK_BYTES) for rank in ranks)
    return [chunk for chunk in chunks if chunk is not None]


def reporting_ranks(run_dir: Path) -> set[int]:
    """Return the ranks that have a report file."""
    names = (path.name for path in run_dir.glob("reports/rank-*"))
    return {int(found[1]) for found in map(_FILE_NAME.match, names) if found}


def all_chunks(run_dirs: Sequence[Path], rank: int) -> Iterator[ReportChunk]:
    """Yield all that a rank has reported so far. Raises OSError if a file cannot be read."""
    cursors: dict[str, int] = {}
    for run_dir in run_dirs:
        while (chunk := _next_chunk(run_dir, rank, cursors, _LOCAL_CHUNK_BYTES)) is not None:
            cursors[chunk["file"]] = chunk["end"]
            yield chunk
            if not chunk["more"]:
                break


def _next_chunk(run_dir: Path, rank: int, cursors: Mapping[str, int], max_bytes: int) -> ReportChunk | None:
    """Read on in the older file, or else in the current one. A file keeps its cursor when it is renamed."""
    path = run_dir / "reports" / f"rank-{rank}.jsonl"
    chunk = _read_chunk(Path(f"{path}{OLDER_SUFFIX}"), rank, cursors, max_bytes)
    if chunk is None:
        return _read_chunk(path, rank, cursors, max_bytes)
    chunk["more"] = True
    chunk["is_cut"] = chunk["file"] not in cursors and exists(Path(f"{path}{CUT_SUFFIX}"))
    return chunk


def _read_chunk(path: Path, rank: int, cursors: Mapping[str, int], max_bytes: int) -> ReportChunk | None:
    try:
        with path.open("rb") as file:
            first = file.readline(_NAMING_BYTES)
            if not first.endswith(b"\n") and len(first) < _NAMING_BYTES:
                return None
            name = f"{rank}-{hashlib.sha256(first).hexdigest()[:16]}"
            offset = file.seek(cursors.get(name, 0))
            data = file.read(max_bytes)
    except FileNotFoundError:
        return None
    full = len(data) == max_bytes
    # An unfinished line waits for the next call. One that fills a chunk holds digests, and is split.
    size = data.rfind(b"\n") + 1 or (max_bytes if full else 0)
    if not size:
        return None
    return ReportChunk(
        rank=rank,
        file=name,
        text=data[:size].decode(errors="replace"),
        end=offset + size,
        more=full,
        is_cut=False,
    )
