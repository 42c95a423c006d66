"""Incremental parser for a run directory's `reports/rank-<r>.jsonl` files."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from keepstep.errors import UsageError
from keepstep.system.paths import is_dir

_BATCH_LINES = 256


@dataclass(frozen=True, slots=True)
class ReportEntry:
    """One JSON object of a report file. It occupies `size` bytes at `offset` in `path`."""

    rank: int
    fields: dict[str, Any]
    path: Path
    offset: int
    size: int


class ReportFiles:
    """Reads the report files of a run while they grow."""

    def __init__(self, run_dir: Path) -> None:
        self._folder = run_dir / "reports"
        self._offsets: dict[Path, int] = {}
        self.torn_lines = 0  # lines left incomplete by a worker that died while writing

    def poll(self) -> Iterator[ReportEntry]:
        """Yield the entries written since the last call. An unfinished last line is left for the next."""
        for path in sorted(self._folder.glob("rank-*.jsonl")):
            rank = int(path.stem.removeprefix("rank-"))
            offset = self._offsets.get(path, 0)
            with path.open("rb") as file:
                file.seek(offset)
                lines = file.read().split(b"\n")[:-1]
            for line in lines:
                start, fields = parse_entry(line)
                self._offsets[path] = offset + len(line) + 1
                if start or fields is None:
                    self.torn_lines += 1
                if fields is not None:
                    yield ReportEntry(rank, fields, path, offset + start, len(line) - start)
                offset = self._offsets[path]


def check_node_dirs(node_dirs: Iterable[Path]) -> None:
    """Raise UsageError unless each value of --reports is a run directory."""
    for folder in node_dirs:
        if not is_dir(folder / "reports"):
            raise UsageError(f"--reports {folder}: not a run directory, because it has no reports/")


def parse_entries(data: bytes) -> Iterator[dict[str, Any]]:
    """Yield the fields of each entry in the lines of `data`."""
    lines = data.splitlines()
    for start in range(0, len(lines), _BATCH_LINES):
        batch = lines[start : start + _BATCH_LINES]
        try:
            # A large job has many millions of lines, and one array of them takes half the time.
            values = json.loads(b"[" + b",".join(batch) + b"]")
        except ValueError:
            values = [parse_entry(line)[1] for line in batch]
        yield from filter(_is_entry, values)


def _is_entry(value: object) -> bool:
    return isinstance(value, dict) and "step" in value


def parse_entry(line: bytes) -> tuple[int, dict[str, Any] | None]:
    """Return where the line's entry starts, and its fields (None if it has no entry).

    If a worker dies while writing, its replacement's first entry may follow the fragment on the same line.
    """
    start = 0
    while start >= 0:
        try:
            fields = json.loads(line[start:])
        except ValueError:
            start = line.find(b'{"', start + 1)
            continue
        return start, fields if _is_entry(fields) else None
    return 0, None
