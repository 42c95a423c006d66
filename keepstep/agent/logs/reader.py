"""Reads the workers' logs in batches, merged by time and labelled with ranks.

Only the batch and one line per file are held in memory. Cursors, one offset per file, say where to resume. No
running agent is needed.
"""

from __future__ import annotations

import heapq
import json
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, BinaryIO

from keepstep.agent.logs.console import readable
from keepstep.agent.logs.index import TimeIndex, roles_path, times_path
from keepstep.agent.workers.log_files import STREAMS, freed_range, log_path

MAX_LINE_BYTES = 64 << 10
MAX_BATCH_LINES = 5_000
MAX_BATCH_BYTES = 1 << 20
_LOG_NAME = re.compile(r"worker-(\d+)\.(stdout|stderr)")


@dataclass(frozen=True, slots=True)
class LoggedRole:
    """A worker's role from `offsets` onward. `event` is "starts", "plays" (its rank changed) or "ended"."""

    event: str
    time_ns: int
    rank: int | None = None
    generation: int | None = None
    fresh: bool = False
    node: str = ""
    how: str = ""
    offsets: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class LogLine:
    """One log line. If `note` is set, it describes a role change and is not worker output."""

    time_ns: int
    worker: int
    stream: str
    text: str
    rank: int | None = None
    generation: int | None = None
    node: str = ""
    note: bool = False

    def to_list(self) -> list[Any]:
        return [
            self.time_ns,
            self.worker,
            self.stream,
            self.text,
            self.rank,
            self.generation,
            self.node,
            self.note,
        ]

    @classmethod
    def from_list(cls, value: list[Any]) -> LogLine:
        """Parse the result of `to_list`. Raises ValueError or TypeError if it is malformed."""
        time_ns, worker, stream, text, rank, generation, node, note = value
        return cls(
            int(time_ns),
            int(worker),
            str(stream),
            str(text),
            None if rank is None else int(rank),
            None if generation is None else int(generation),
            str(node),
            bool(note),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Query:
    """A filter for log lines. `whole` holds back a partial last line, for following a log."""

    rank: int | None = None
    node: str | None = None
    since_ns: int = 0
    whole: bool = False


def query_from(about: Mapping[str, Any]) -> Query:
    """Parse a query from JSON. Raises ValueError or TypeError."""
    rank, node = about.get("rank"), about.get("node")
    return Query(
        rank=None if rank is None else int(rank),
        node=None if node is None else str(node),
        since_ns=int(about.get("since_ns", 0)),
        whole=bool(about.get("whole", False)),
    )


@dataclass(slots=True)
class LogBatch:
    """Log lines in order. If `more` is set, reading from `cursors` returns further lines immediately."""

    lines: list[LogLine]
    cursors: dict[str, int]
    more: bool


def read_roles(run_dir: Path, worker: int) -> list[LoggedRole]:
    """Return a worker's roles, oldest first, skipping truncated lines."""
    try:
        text = roles_path(run_dir, worker).read_text(errors="replace")
    except OSError:
        return []
    roles = []
    for raw in text.splitlines():
        try:
            # Earlier versions appended directly after a line that a full disk had truncated.
            value = json.loads(raw[max(raw.rfind('{"time_ns"'), 0) :])
            roles.append(
                LoggedRole(
                    event=str(value["event"]),
                    time_ns=int(value["time_ns"]),
                    rank=value.get("rank"),
                    generation=value.get("generation"),
                    fresh=bool(value.get("fresh")),
                    node=str(value.get("node", "")),
                    how=str(value.get("how", "")),
                    offsets={stream: int(value.get(stream, 0)) for stream in STREAMS},
                )
            )
        except (ValueError, KeyError, TypeError):
            continue
    return roles


def workers_with_logs(run_dir: Path) -> list[int]:
    """Return the workers that have a log in this run directory."""
    try:
        names = os.listdir(run_dir / "logs")
    except OSError:
        return []
    return sorted({int(found[1]) for name in names if (found := _LOG_NAME.fullmatch(name))})


def read_batch(
    run_dir: Path, query: Query, cursors: Mapping[str, int], workers: Sequence[int] | None = None
) -> LogBatch:
    """Return the lines after `cursors`, or from `query.since_ns` without cursors. `workers` defaults to all."""
    sources: list[_LogFile | _Roles] = []
    for worker in workers_with_logs(run_dir) if workers is None else workers:
        roles = read_roles(run_dir, worker)
        if not _cannot_match(roles, query):
            sources += [_LogFile(run_dir, worker, stream, roles) for stream in STREAMS]
            sources.append(_Roles(worker, roles))
    after = dict(cursors)
    lines: list[LogLine] = []
    total, more = 0, False
    try:
        keyed = [_keyed(source, query, after.get(source.name), n) for n, source in enumerate(sources)]
        for _, number, _, line, end in heapq.merge(*keyed, key=lambda entry: entry[:3]):
            if len(lines) >= MAX_BATCH_LINES or total >= MAX_BATCH_BYTES:
                more = True
                break
            after[sources[number].name] = end
            lines.append(line)
            total += len(line.text) + 64
    finally:
        for source in sources:
            source.close()
    for source in sources:
        if source.exhausted:
            after[source.name] = source.position
        else:
            after.setdefault(source.name, source.begun)
    return LogBatch(lines, after, more)


def _cannot_match(roles: list[LoggedRole], query: Query) -> bool:
    if query.rank is not None and all(role.rank != query.rank for role in roles):
        return True
    nodes = {role.node for role in roles if role.node}
    return query.node is not None and bool(nodes) and query.node not in nodes


def _keyed(
    source: _LogFile | _Roles, query: Query, cursor: int | None, number: int
) -> Iterator[tuple[int, int, int, LogLine, int]]:
    newest_ns = 0
    for count, (line, end) in enumerate(source.lines(query, cursor)):
        newest_ns = max(newest_ns, line.time_ns)  # keep the order even if the clock was set back
        yield newest_ns, number, count, line, end
    source.exhausted = True


class _LogFile:
    """One stream of one worker. `begun` and `position` delimit the range that has been read."""

    def __init__(self, run_dir: Path, worker: int, stream: str, roles: list[LoggedRole]) -> None:
        self.name = f"{worker}.{stream}"
        self.begun = self.position = 0
        self.exhausted = False
        self._path = log_path(run_dir, worker, stream)
        self._worker = worker
        self._stream = stream
        self._node = next((role.node for role in roles if role.node), "")
        self._ended = any(role.event == "ended" for role in roles)
        self._parts = _parts(roles, stream)
        self._file: BinaryIO | None = None
        self._times = TimeIndex(times_path(run_dir, worker, stream))

    def close(self) -> None:
        self._times.close()
        if self._file is not None:
            self._file.close()

    def lines(self, query: Query, cursor: int | None) -> Iterator[tuple[LogLine, int]]:
        """Yield each matching line with its end offset."""
        self.position = cursor or 0
        if cursor is None and query.since_ns:
            self.position = self._times.offset_since(query.since_ns)
        self.begun = self.position
        try:
            self._file = self._path.open("rb")
        except OSError:
            return
        for begin, end, role in self._parts:
            if query.rank is not None and (role is None or role.rank != query.rank):
                continue
            if end is None or end > self.position:
                self.position = max(self.position, begin)
                yield from self._part(self._file, query, end, role)

    def _part(
        self, file: BinaryIO, query: Query, end: int | None, role: LoggedRole | None
    ) -> Iterator[tuple[LogLine, int]]:
        file.seek(self.position)
        while end is None or self.position < end:
            room = MAX_LINE_BYTES if end is None else min(MAX_LINE_BYTES, end - self.position)
            raw = file.readline(room)
            unfinished = end is None and not self._ended and len(raw) < room and not raw.endswith(b"\n")
            if not raw or (query.whole and unfinished):
                return
            when = self._times.at(self.position)
            self.position += len(raw)
            if raw.endswith(b"\0") and self.position - 1 in (freed := freed_range(self._path)):
                file.seek(freed.stop)
                # The rest of a cut line is skipped, because it could expose part of a secret.
                self.position = freed.stop + len(file.readline(MAX_LINE_BYTES))
                raw = f"keepstep: {len(freed)} bytes are missing here: the log was too long".encode()
            if when >= query.since_ns:
                rank, generation = (role.rank, role.generation) if role else (None, None)
                text = readable(raw.rstrip(b"\n"))
                yield (
                    LogLine(when, self._worker, self._stream, text, rank, generation, self._node),
                    self.position,
                )


def _parts(roles: list[LoggedRole], stream: str) -> list[tuple[int, int | None, LoggedRole | None]]:
    """Split a log into (start, end, role) ranges. The last end is None, and so is the role without a rank.

    In a fresh generation, a worker's startup output is attributed to its first rank.
    """
    assignments = [role for role in roles if role.event == "plays"]
    first = assignments[0] if assignments and assignments[0].fresh else None
    marks: list[tuple[int, LoggedRole | None]] = [(0, first)]
    marks += [(role.offsets.get(stream, 0), role if role.rank is not None else None) for role in assignments]
    ends: list[int | None] = [offset for offset, _ in marks[1:]]
    return [(begin, end, role) for (begin, role), end in zip(marks, [*ends, None], strict=True)]


class _Roles:
    """Presents a worker's role changes as log lines. `position` counts the roles read so far."""

    def __init__(self, worker: int, roles: list[LoggedRole]) -> None:
        self.name = f"{worker}.roles"
        self.begun = self.position = 0
        self.exhausted = False
        self._worker = worker
        self._roles = roles

    def close(self) -> None:
        """Do nothing, as no file is open."""

    def lines(self, query: Query, cursor: int | None) -> Iterator[tuple[LogLine, int]]:
        node = next((role.node for role in self._roles if role.node), "")
        label = f"worker {self._worker}" + (f" on {node}" if node else "")
        current_rank: int | None = None
        self.begun = cursor or 0
        for number, role in enumerate(self._roles, 1):
            before, current_rank = current_rank, role.rank if role.event == "plays" else current_rank
            concerned = query.rank is None or query.rank in (before, current_rank)
            if number <= (cursor or 0) or role.time_ns < query.since_ns or not concerned:
                continue
            self.position = number
            if role.event == "ended":
                text = f"{label} ended: {role.how}"
            elif role.event != "plays" or before == current_rank:
                continue
            elif current_rank is None:
                text = f"{label} lost rank {before} in generation {role.generation}"
            else:
                text = f"{label} runs rank {current_rank} from generation {role.generation}"
            rank = before if current_rank is None else current_rank
            line = LogLine(role.time_ns, self._worker, "", text, rank, role.generation, node, note=True)
            yield line, number
        self.position = len(self._roles)
