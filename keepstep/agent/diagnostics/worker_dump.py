"""Writes the diagnostics of a dead or suspected worker to a directory, within a deadline.

Each step may fail independently, for example when the process exits or a tool is missing. The results of the
other steps are kept, and the summary names what is missing.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import signal
import time
from collections import deque
from pathlib import Path
from typing import Any

from keepstep.agent.diagnostics import host_dump, stacks
from keepstep.agent.diagnostics.flight_recorder import FlightRecorders, detailed_groups, monotonic_offset_s
from keepstep.agent.workers import procfs
from keepstep.agent.workers.counters import phase_name
from keepstep.agent.workers.log_files import STREAMS, log_path, tail
from keepstep.agent.workers.pool import WorkerProcess
from keepstep.core import retention
from keepstep.core.events import WorkerExited
from keepstep.inputs.redaction import Redactor
from keepstep.system import private_files
from keepstep.system.event_loop import outcome_of, result_within
from keepstep.wire.memory.shared_memory import WorkerSegment

DEADLINE_S = 2.0
PROC_WAIT_S = 0.25
LOG_TAIL_BYTES = 64 << 10
SUMMARY_LINES = 30
_PROC_FILES = ("status", "wchan", "stack", "syscall", "cmdline", "limits")


class WorkerDiagnostics:
    """Writes `run_dir/evidence/worker-<w>-<n>/`. `summaries` holds the latest summary of each worker."""

    def __init__(
        self, run_dir: Path, redactor: Redactor | None = None, recorders: FlightRecorders | None = None
    ) -> None:
        self._run_dir = run_dir
        self._redactor = redactor or Redactor()
        self._recorders = recorders
        self.summaries: dict[int, dict[str, Any]] = {}
        self._folders: dict[int, list[str]] = {}
        self._kept: deque[Path] = deque()  # not a listing, because nodes may share the run directory
        self._reading: dict[asyncio.Task[None], int] = {}  # task -> worker

    def folders(self, worker: int) -> list[str]:
        """Return a worker's diagnostics directories, relative to the run directory."""
        return list(self._folders.get(worker, ()))

    def retract(self, worker: int) -> None:
        """Forget a suspect that has resumed. Its files stay on disk but are not attached to later incidents."""
        self.summaries.pop(worker, None)
        self._folders.pop(worker, None)

    def basic_facts(self, worker: WorkerProcess, reason: str) -> dict[str, Any]:
        """Return the process state, counters and memory usage, which can be read without waiting."""
        pid = worker.pid
        found = procfs.stat(pid)
        status = dict(_status_lines(pid))
        return {
            "reason": reason,
            "pid": pid,
            "state": found.state if found else "gone",
            "memory": status.get("VmRSS", "unknown"),
            "threads": status.get("Threads", "unknown"),
            "waits_in_kernel": _text(procfs.read(pid, "wchan")),
            "open_files": _count_files(pid),
            **_segment_facts(worker.segment),
        }

    async def dump_suspect(
        self, worker: WorkerProcess, facts: dict[str, Any], deadline_s: float = DEADLINE_S
    ) -> None:
        """Dump a live worker's diagnostics, including its Python stacks, and add the results to `facts`.

        GPU readings continue in the background; see `wait_for_devices`.
        """
        deadline = time.monotonic() + deadline_s
        self.summaries[worker.number] = facts
        # The report needs the stacks, so they do not wait for the storage.
        saving = asyncio.create_task(self._save_files(worker.number, facts, self._collectives(worker.number)))
        # Run in the background so that a slow GPU driver delays only the kill, not the report.
        reading = asyncio.create_task(self._save_devices(saving))
        self._reading[reading] = worker.number
        reading.add_done_callback(self._reading.pop)
        try:
            files = await result_within(PROC_WAIT_S, _proc_files, worker.pid) or {}
            taken, source = await stacks.take(worker, deadline)
            facts["stacks_from"] = source
            facts["stacks"] = _text(taken).splitlines()[:SUMMARY_LINES]
            facts["main_thread"] = stacks.main_thread(_text(taken))
            folder = await saving
        finally:
            saving.cancel()
        await asyncio.to_thread(
            self._write, folder, {**files, "stacks.txt": taken, "summary.json": _as_json(facts)}
        )

    async def wait_for_devices(self, worker: int) -> None:
        """Wait until a suspect's GPU readings have been written."""
        if begun := [reading for reading, number in self._reading.items() if number == worker]:
            await asyncio.wait(begun)

    async def dump_dead(self, worker: WorkerProcess, event: WorkerExited) -> None:
        """Dump a dead worker's exit status, counters and last log lines."""
        summary = {
            "ended": describe_status(event.status),
            "oom_killed": event.oom_killed,
            **_segment_facts(worker.segment),
        }
        # If the worker was killed as a suspect, keep the details collected while it was alive.
        self.summaries[worker.number] = {**self.summaries.get(worker.number, {}), **summary}
        folder = await self._save_files(worker.number, summary, self._collectives(worker.number))
        await asyncio.to_thread(self._write, folder, {"summary.json": _as_json(summary)})

    def close(self) -> None:
        """Cancel pending GPU readings."""
        for reading in self._reading:
            reading.cancel()

    async def _save_devices(self, saving: asyncio.Task[Path]) -> None:
        with contextlib.suppress(OSError):
            folder = await outcome_of(saving)
            text, source = await host_dump.devices(DEADLINE_S)
            await asyncio.to_thread(self._write, folder, {"devices.txt": (text or source).encode()})

    async def _save_files(self, worker: int, summary: dict[str, Any], collectives: bytes) -> Path:
        """Create a directory with the worker's collectives and last lines, and name it in `summary`."""
        folder = await asyncio.to_thread(self._folder, worker)
        summary["folder"] = str(folder.relative_to(self._run_dir))
        self._folders.setdefault(worker, []).append(summary["folder"])
        await asyncio.to_thread(self._save_logs, worker, folder, collectives)
        return folder

    def _collectives(self, worker: int) -> bytes:
        groups = (
            detailed_groups(self._recorders.copy(worker), monotonic_offset_s()) if self._recorders else []
        )
        return _as_json(groups) if groups else b""

    # ---- in a thread ----

    def _folder(self, worker: int) -> Path:
        root = self._run_dir / "evidence"
        number = 1
        while True:
            folder = root / f"worker-{worker}-{number}"
            try:
                private_files.make_directory(folder, exist_ok=False)
                self._kept.append(folder)
                if len(self._kept) > retention.KEPT_DUMPS:
                    shutil.rmtree(self._kept.popleft(), ignore_errors=True)
                return folder
            except FileExistsError:
                number += 1

    def _save_logs(self, worker: int, folder: Path, collectives: bytes) -> None:
        if collectives:
            private_files.write(folder / "collectives.json", collectives)
        for stream in STREAMS:
            path = log_path(self._run_dir, worker, stream)
            self._write(folder, {f"{stream}.tail": tail_of_lines(path, LOG_TAIL_BYTES)})

    def _write(self, folder: Path, files: dict[str, bytes]) -> None:
        for name, data in files.items():
            if data:
                private_files.write(folder / name, self._redactor.clean(data))


def _proc_files(pid: int) -> dict[str, bytes]:
    return {f"proc-{name}": procfs.read(pid, name) or b"" for name in _PROC_FILES}


def _as_json(value: object) -> bytes:
    return json.dumps(value, indent=1).encode() + b"\n"


def tail_of_lines(path: Path, limit: int) -> bytes:
    """Return the last complete lines of a file. A truncated line could expose the end of a secret."""
    data = tail(path, limit)
    return data.partition(b"\n")[2] if len(data) == limit else data


def describe_status(status: int | None) -> str:
    """Format an exit status, for example as "exit code 1" or "SIGKILL"."""
    if status is None:
        return "unknown (its agent was away)"
    if status >= 0:
        return f"exit code {status}"
    try:
        return signal.Signals(-status).name
    except ValueError:
        return f"signal {-status}"


def _segment_facts(segment: WorkerSegment) -> dict[str, Any]:
    records = segment.records()
    facts: dict[str, Any] = {
        "step": segment.step,
        "published": segment.published,
        "generation": segment.generation,
        "collectives": segment.collectives,
        "phase": phase_name(segment),
        "in_phase_s": round((time.monotonic_ns() - segment.phase_since_ns) / 1e9, 3),
    }
    if records:
        newest = records[0]
        facts["last_record"] = {
            "kind": newest.kind,
            "step": newest.step,
            "lineage": newest.lineage,
            "bytes": len(newest.payload),
        }
    return facts


def _status_lines(pid: int) -> list[tuple[str, str]]:
    lines = _text(procfs.read(pid, "status")).splitlines()
    return [(name, value.strip()) for name, _, value in (line.partition(":") for line in lines)]


def _count_files(pid: int) -> int | None:
    try:
        return len(os.listdir(f"/proc/{pid}/fd"))
    except OSError:
        return None


def _text(data: bytes | None) -> str:
    return (data or b"").decode("utf-8", "backslashreplace")
