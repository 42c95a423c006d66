"""The analysis process: decodes reports, runs the collector, and encodes and saves its results.

It serves the socket on its standard input (see `analysis_process`), and exits when that closes.
"""

from __future__ import annotations

import contextlib
import gc
import json
import signal
import socket
import sys
import time
from collections import deque
from collections.abc import Mapping, Sequence
from pathlib import Path

from keepstep.core.network.summary import DOCUMENTS, Summary
from keepstep.errors import WireError, in_short
from keepstep.monitor.network.collector import Collector
from keepstep.monitor.network.documents import State, encode_summary, to_json, with_header
from keepstep.monitor.network.encoding import decode_reports, encode_lines
from keepstep.monitor.network.paths.topology import read_topology
from keepstep.system import private_files
from keepstep.system.paths import exists
from keepstep.wire.transport.framing import recv_frame, send_frame

SAVE_INTERVAL_S = 10.0
GC_THRESHOLD = 500_000  # a window allocates many objects, and few are in cycles
# The machine counts as slow only if this many windows in a row took long.
_SLOW_WINDOWS = 3


class DocumentSaver:
    """Saves the documents of the last window with measurements. Hosts leave before the collector does."""

    def __init__(self, folder: Path | None) -> None:
        self._folder = folder
        self._latest: tuple[Mapping[str, bytes], Summary] | None = None
        self._due_s = 0.0
        self.warnings: list[str] = []

    def update(self, documents: Mapping[str, bytes], summary: Summary) -> None:
        if self._latest is not None and summary.measured_at not in (None, self._latest[1].measured_at):
            self._latest = (documents, summary)
            if time.monotonic() >= self._due_s:
                self._due_s = time.monotonic() + SAVE_INTERVAL_S
                self.save("live")
        elif summary.measured_at is None or self._latest is None:
            self._latest = (documents, summary)

    def save(self, state: State) -> None:
        if self._folder is None or self._latest is None:
            return
        documents, summary = self._latest
        try:
            private_files.make_directory(self._folder)
            for name, body in documents.items():
                path = self._folder / f"{name}.json"
                if summary.measured_at is not None or not exists(path):
                    private_files.replace(path, with_header(body, state, summary))
            self.warnings = []
        except OSError as error:
            self.warnings = [f"cannot save the results in {self._folder}: {in_short(error)}"]


class Analyser:
    """Turns one request into its response."""

    def __init__(self, collector: Collector, saver: DocumentSaver) -> None:
        self._collector, self._saver = collector, saver
        self._busy_s = deque([0.0], maxlen=_SLOW_WINDOWS)

    def respond(
        self, hosts: Sequence[str], encoded: Mapping[str, bytes], failures: Mapping[str, str]
    ) -> list[bytes]:
        started_s, collector = time.monotonic(), self._collector
        reports, invalid = {}, {}
        for host, data in encoded.items():
            try:
                reports[host] = decode_reports(data)
            except WireError as error:
                invalid[host] = str(error)
        collector.ingest(reports, now=time.time(), invalid=invalid, failures=failures)
        summary = collector.summary()
        documents = {name: to_json(collector.document(name)) for name in DOCUMENTS}
        self._saver.update(documents, summary)
        warnings = [*collector.warnings(), *self._saver.warnings]
        plans = collector.plans(hosts, busy_s=min(self._busy_s))
        header = {"plans": list(plans), "warnings": warnings, "window_s": collector.window_s}
        frames = [to_json(header), encode_summary(summary), *documents.values()]
        frames += map(encode_lines, plans.values())
        self._busy_s.append(time.monotonic() - started_s)
        return frames


def serve(
    sock: socket.socket,
    *,
    topology_path: str | None,
    window_s: float | None,
    reference: str | None,
    save_to: str | None,
) -> None:
    """Answer requests until the parent closes the socket or dies."""
    topology = None if topology_path is None else read_topology(Path(topology_path))
    saver = DocumentSaver(None if save_to is None else Path(save_to))
    analyser = Analyser(Collector(topology, window_s, reference), saver)
    with contextlib.suppress(ConnectionError):
        while True:
            request = json.loads(_receive(sock))
            reports = {host: _receive(sock) for host in request["reports"]}
            for payload in analyser.respond(request["hosts"], reports, request["failures"]):
                send_frame(sock, payload)
    saver.save("ended")


def _receive(sock: socket.socket) -> bytes:
    with contextlib.suppress(WireError):  # the parent stopped in the middle of a frame
        if (payload := recv_frame(sock)) is not None:
            return payload
    raise ConnectionResetError


def main() -> None:
    # A scheduler signals every process of a job. The parent decides when this one stops.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    gc.set_threshold(GC_THRESHOLD)
    with socket.socket(fileno=sys.stdin.fileno()) as sock:
        serve(sock, **json.loads(sys.argv[1]))


if __name__ == "__main__":
    main()
