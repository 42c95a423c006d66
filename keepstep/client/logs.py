"""Log sources for `keepstep logs`: local files, remote nodes, and last lines saved by the controller.

Sources return batches with cursors, which bounds memory use and lets a reader resume where it stopped.
"""

from __future__ import annotations

import dataclasses
import heapq
import json
import os
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

from keepstep.agent.logs.reader import LogBatch, LogLine, Query, read_batch, workers_with_logs
from keepstep.client.clocks import Corrector
from keepstep.client.job import Job, RequestFailed, fetch
from keepstep.ledger.rundir import AccessDeniedError, RunDirectory
from keepstep.ledger.store import LedgerReader
from keepstep.system.paths import exists

REQUEST_TIMEOUT_S = 20.0
MAX_RESPONSE_BYTES = 16 << 20
MAX_HELD_BYTES = 64 << 20  # of lines that wait to be reordered, over all streams
LINE_OVERHEAD_BYTES = 400

Read = Callable[[dict[str, int]], LogBatch]


def from_files(run_dir: Path, query: Query) -> Read:
    """Return a reader for the local log files. Raises AccessDeniedError if they are not readable by this user."""
    logs = run_dir / "logs"
    for path in (logs, *logs.glob("worker-*.std*")):
        if exists(path) and not os.access(path, os.R_OK):
            raise AccessDeniedError(path)
    return lambda cursors: read_batch(run_dir, query, cursors)


def nodes_in_ledger(run: RunDirectory) -> dict[str, bool]:
    """Return every node that has had a worker, mapped to whether `run` holds any of its logs."""
    here = set(workers_with_logs(run.path))
    nodes: dict[str, bool] = {}
    with LedgerReader(run.ledger) as reader:
        for entry in reader.stream():
            if entry.kind == "note" and (note := entry.value()).get("about") == "worker":
                nodes[note["node"]] = nodes.get(note["node"], False) or note["worker"] in here
    return nodes


def from_node(job: Job, node: str, query: Query) -> Read:
    """Return a reader for a node's logs through the job's current controller. The reader raises RequestFailed."""

    def read(cursors: dict[str, int]) -> LogBatch:
        if (address := job.address()) is None:
            raise RequestFailed("the job has no running controller")
        about = json.dumps({**dataclasses.asdict(query), "cursors": cursors})
        path = f"/api/nodes/{quote(node, safe='')}/logs?about={quote(about)}"
        try:
            value: Any = json.loads(fetch(address, path, MAX_RESPONSE_BYTES, REQUEST_TIMEOUT_S))
            lines = [LogLine.from_list(line) for line in value["lines"]]
            after = {str(name): int(at) for name, at in value["cursors"].items()}
            return LogBatch(lines, after, bool(value["more"]))
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise RequestFailed(f"node {node} sent an invalid response: {error}") from None

    return read


def saved_tails(run: RunDirectory, query: Query) -> list[LogStream]:
    """Return streams of the remote nodes' last lines, which the controller saved when the job ended."""
    remote = [node for node, here in nodes_in_ledger(run).items() if not here and query.node in (None, node)]
    return [
        LogStream(node, _from_last_lines(path, query))
        for node in remote
        if exists(path := run.log_tail_path(node))
    ]


def _from_last_lines(path: Path, query: Query) -> Read:
    def read(_: dict[str, int]) -> LogBatch:
        try:
            lines = [LogLine.from_list(value) for value in json.loads(path.read_bytes())]
        except (OSError, ValueError, TypeError) as error:
            raise RequestFailed(f"{path} cannot be read: {error}") from None
        wanted = [
            line for line in lines if line.time_ns >= query.since_ns and query.rank in (None, line.rank)
        ]
        return LogBatch(wanted, {}, False)

    return read


class LogStream:
    """A resumable reader of one log source. `failed` holds the reason if the last read failed."""

    def __init__(self, name: str, read: Read) -> None:
        self.name = name
        self.cursors: dict[str, int] = {}
        self.failed = ""
        self._read = read

    def lines(self) -> Iterator[LogLine]:
        """Yield the lines that are available now. The cursors advance after each batch."""
        while True:
            try:
                batch = self._read(self.cursors)
            except RequestFailed as error:
                self.failed = str(error)
                return
            self.failed = ""
            yield from batch.lines
            self.cursors = batch.cursors
            if not batch.more:
                return


class MergedLog:
    """Merges several streams by time, without duplicates.

    Nodes that share a run directory return the same lines. Each worker's lines are therefore taken from one
    stream, and from another only if that one fails.

    With a `corrector`, lines have corrected times and are ordered by them, and those before `since_ns` are
    left out. The streams must then use the query from `widened`.
    """

    def __init__(
        self, streams: list[LogStream], corrector: Corrector | None = None, since_ns: int = 0
    ) -> None:
        self._streams = list(streams)
        self._corrector = corrector
        self._since_ns = since_ns
        self._owners: dict[int, LogStream] = {}  # by worker
        self._draining: set[LogStream] = set()  # streams with lines held back

    def add(self, stream: LogStream) -> None:
        self._streams.append(stream)

    def lines(self) -> Iterator[LogLine]:
        """Yield the lines that are available now, in time order."""
        merged = heapq.merge(*map(self._entries, self._streams), key=lambda entry: entry[0].time_ns)
        # Streams advance together, so one that takes over can only repeat lines of the current instant.
        instant_ns = 0
        offered: Counter[tuple[LogStream, int]] = Counter()
        shown: Counter[int] = Counter()
        for line, stream in merged:
            if line.time_ns != instant_ns:
                instant_ns = line.time_ns
                offered.clear()
                shown.clear()
            offered[stream, line.worker] += 1
            owner = self._owners.get(line.worker)
            if owner is None or (owner.failed and owner not in self._draining):
                owner = self._owners[line.worker] = stream
            if owner is stream and offered[stream, line.worker] > shown[line.worker]:
                shown[line.worker] += 1
                if line.time_ns >= self._since_ns:
                    yield line

    def cursors(self) -> dict[str, int]:
        """Return the position at which to resume each worker's files."""
        found: dict[str, int] = {}
        for stream in self._streams:
            for name, at in stream.cursors.items():  # "3.stdout"
                if self._owners.get(int(name.partition(".")[0]), stream) is stream:
                    found[name] = at
        return found

    def _entries(self, stream: LogStream) -> Iterator[tuple[LogLine, LogStream]]:
        self._draining.add(stream)
        for line in self._corrected(stream, self._corrector) if self._corrector else stream.lines():
            yield line, stream
        self._draining.discard(stream)

    def _corrected(self, stream: LogStream, corrector: Corrector) -> Iterator[LogLine]:
        """Yield a stream's lines in corrected order.

        A stream is sorted by raw time, and may mix nodes that share a run directory. Each line is held back
        until no later one can be corrected to an earlier time.
        """
        held: list[tuple[int, int, LogLine]] = []
        room = MAX_HELD_BYTES // len(self._streams)
        newest_ns = forced_ns = 0
        for number, line in enumerate(stream.lines()):
            time_ns = corrector.correct(line.node, line.time_ns, (stream, line.worker, line.stream))
            if time_ns < forced_ns:
                corrector.warn_once("some lines are out of order: select fewer with --node or --rank")
            heapq.heappush(held, (time_ns, number, dataclasses.replace(line, time_ns=time_ns)))
            room -= len(line.text) + LINE_OVERHEAD_BYTES
            newest_ns = max(newest_ns, line.time_ns)
            while held and (held[0][0] <= newest_ns - corrector.timeline.most_ahead_ns or room < 0):
                first = heapq.heappop(held)[2]
                forced_ns = first.time_ns if room < 0 else forced_ns
                room += len(first.text) + LINE_OVERHEAD_BYTES
                yield first
        for _, _, line in sorted(held):
            yield line


def widened(query: Query, corrector: Corrector) -> Query:
    """Return the query for the raw times of all lines whose corrected time can match `query`."""
    return dataclasses.replace(query, since_ns=max(0, query.since_ns - corrector.timeline.most_behind_ns))
