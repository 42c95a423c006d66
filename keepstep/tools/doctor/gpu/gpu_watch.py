"""Watch a node's GPUs for errors during the whole GPU test.

A job's own health sources end with it, and torchrun has none. But many Xids come while processes exit.
"""

from __future__ import annotations

import contextlib
import json
import os
import platform
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict
from pathlib import Path

from keepstep.core.devices import visible_devices
from keepstep.core.events import SignalSeen
from keepstep.core.process_status import is_contained_error
from keepstep.errors import in_short
from keepstep.monitor.readers import FileLines
from keepstep.monitor.source import NotHereError, Place, one_line
from keepstep.monitor.sources.kernel import KMSG, KernelSource
from keepstep.monitor.sources.nvml import NvmlSource
from keepstep.system.host_memory import read_host_memory
from keepstep.tools.doctor.gpu.machine import Wait, usable_cpus
from keepstep.tools.doctor.gpu.node_results import PEER_ERROR, XID_SOURCES, GpuEvent, NodeReport
from keepstep.tools.doctor.gpu.time_limit import POLL_S

ANSWER_S = 10.0
MAX_EVENTS_PER_JOB = 200
_CONSOLE = "console"
_LINK_ERROR = "uncorrectable NVLink error"  # how CUDA describes its error 220


class GpuWatch:
    """Reads each source in a daemon thread, which a faulty driver may block for good.

    Args:
        log: Gets a line of JSON for each event. Repetitions within a job are left out.
        on_error: Gets the first event that stops the test, on a source's thread.
    """

    def __init__(self, log: Path, on_error: Callable[[GpuEvent], None]) -> None:
        self._log = log
        self._on_error = on_error
        self._host = platform.node()
        self._closed = threading.Event()
        self._lock = threading.Lock()  # guards all that follows
        self._job = ""
        self._consoles: dict[str, FileLines] = {}  # of the running jobs
        self._seen_in_job: set[tuple[object, ...]] = set()
        self._events: list[GpuEvent] = []
        self._gaps: dict[str, str] = {}
        self._read_until_s = dict.fromkeys((*XID_SOURCES, _CONSOLE), 0.0)

    def start(self) -> None:
        place = Place(self._host, sys.maxsize, visible_devices(os.environ.get("CUDA_VISIBLE_DEVICES")))
        for source in (NvmlSource(place), KernelSource(place, KMSG)):
            threading.Thread(
                target=self._run_source, args=(source,), name="keepstep-watch", daemon=True
            ).start()
        arguments = (_CONSOLE, self._read_console)
        threading.Thread(
            target=self._keep_reading, args=arguments, name="keepstep-watch", daemon=True
        ).start()

    def close(self) -> None:
        """End the threads, without waiting for them."""
        self._closed.set()

    def begin_job(self, name: str, console: Path) -> None:
        """Attribute later events to this job, and follow its console. Without Xids, only its errors show a fault."""
        with self._lock:
            self._consoles[name] = FileLines(console)  # without `open`, it starts at the file's beginning
            self._job = " or ".join(self._consoles)
            self._seen_in_job.clear()

    def end_job(self, name: str) -> None:
        """Stop following a job's console. Call `report` first, which reads it to its end."""
        with self._lock:
            self._consoles.pop(name).close()
            self._job = " or ".join(self._consoles) or name

    def report(self, wait: Wait) -> NodeReport:
        """Wait until the sources have been read once more, and return all that is known."""
        now_s = time.monotonic()

        def behind() -> list[str]:
            return [name for name, until_s in self._read_until_s.items() if until_s < now_s]

        wait(lambda: not behind(), ANSWER_S)
        with self._lock:
            return NodeReport(
                host=self._host,
                cpus=usable_cpus(),
                memory_bytes=read_host_memory().total_bytes,
                gaps={name: "it does not answer" for name in behind() if name in XID_SOURCES} | self._gaps,
                events=list(self._events),
            )

    def _run_source(self, source: NvmlSource | KernelSource) -> None:
        try:
            source.start()
        except Exception as error:  # the test goes on without it
            is_absent = isinstance(error, NotHereError)
            self._add_gap(source.name, f"it needs {error}" if is_absent else f"it failed: {in_short(error)}")
            self._read_until_s[source.name] = float("inf")
            return
        if isinstance(source, NvmlSource) and (indices := source.gpus_without_events):
            self._add_gap(source.name, f"the driver sends no events for GPUs {indices}")
        self._keep_reading(source.name, source.poll)
        source.close()

    def _keep_reading(self, name: str, poll: Callable[[float], Iterable[SignalSeen]]) -> None:
        while not self._closed.is_set():
            began_s = time.monotonic()
            try:
                for signal in poll(began_s):
                    self._add(signal)
            except Exception as error:  # a later poll may work
                self._add_gap(name, f"it failed: {in_short(error)}")
            self._read_until_s[name] = began_s
            self._closed.wait(POLL_S)

    def _read_console(self, now_s: float) -> Iterator[SignalSeen]:
        with self._lock:
            lines = [line for console in self._consoles.values() for line in console.new()]
        for line in lines:
            if is_contained_error(line) or _LINK_ERROR in line:
                detail = one_line(line)
                yield SignalSeen(
                    node=self._host, source=_CONSOLE, kind=PEER_ERROR, severity="critical", detail=detail
                )

    def _add_gap(self, name: str, reason: str) -> None:
        if name in XID_SOURCES:
            with self._lock:
                self._gaps.setdefault(name, reason)

    def _add(self, signal: SignalSeen) -> None:
        if signal.severity == "info" and signal.code is None:  # a normal reading
            return
        key = (signal.source, signal.kind, signal.device, signal.code, signal.severity)
        with self._lock:
            event = GpuEvent.of_signal(signal, self._job, time.time())
            is_first_error = event.stops_test and not any(known.stops_test for known in self._events)
            is_new = key not in self._seen_in_job and len(self._seen_in_job) < MAX_EVENTS_PER_JOB
            if not (is_new or is_first_error):
                return
            self._seen_in_job.add(key)
            self._events.append(event)
        if is_first_error:
            self._on_error(event)
        with contextlib.suppress(OSError), self._log.open("a") as log:  # the report has it too
            log.write(json.dumps(asdict(event)) + "\n")
