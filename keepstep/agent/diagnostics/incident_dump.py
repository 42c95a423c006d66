"""Collects this node's diagnostics for an incident, showing each rank's state before its groups were aborted.

Just before a new generation is forwarded to the workers, `snapshot` copies their counters and flight
recorders in memory and requests stacks from ranks that have waited long. It does not wait for the stacks, so
diagnostics never delay recovery. Files are written later, when the controller requests them.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import shutil
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from keepstep.agent.config import AgentConfig
from keepstep.agent.diagnostics import bundle, host_dump, stacks
from keepstep.agent.diagnostics.flight_recorder import (
    FlightRecorders,
    detailed_groups,
    for_comparison,
    monotonic_offset_s,
)
from keepstep.agent.diagnostics.worker_dump import (
    DEADLINE_S,
    WorkerDiagnostics,
    describe_status,
    tail_of_lines,
)
from keepstep.agent.logs.index import LogIndexer
from keepstep.agent.logs.reader import query_from, read_batch
from keepstep.agent.logs.tails import last_lines
from keepstep.agent.rpc import RpcHandlers
from keepstep.agent.workers.counters import phase_name
from keepstep.agent.workers.log_files import STREAMS, log_path
from keepstep.agent.workers.log_storage import LogStorage
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.agent.workers.pool import NodeWorkers, WorkerProcess
from keepstep.core.actions import Announce
from keepstep.core.events import WorkerExited
from keepstep.inputs.redaction import Redactor
from keepstep.ledger.report_chunks import read_chunks
from keepstep.system import private_files
from keepstep.wire.memory.flight_recorder import waited_ns

# Stacks are requested from a worker that has been in one collective for longer than this.
LONG_WAIT_S = 0.3
DEATH_DUMP_DELAY_S = 0.05
MAX_SNAPSHOTS = 4
LOG_TAIL_BYTES = 16 << 10
FRESH_S = 2.0  # a snapshot taken before killing a suspect is reused for this long
_WAITING_PHASES = frozenset({"GATE", "WAITING"})

log = logging.getLogger(__name__)


@dataclass(slots=True, kw_only=True)
class WorkerSnapshot:
    """One worker's state. `dump_from` is the offset of its requested stack dump, or None if not requested."""

    worker: int
    rank: int
    alive: bool
    step: int
    phase: str
    phase_s: float
    collectives: int
    waited_s: float
    state: str
    flight_recorder: bytes
    stacks_file: Path
    loop_exit_step: int | None = None
    dump_from: int | None = None
    stacks: str = ""
    stacks_from: str = ""


@dataclass(slots=True, kw_only=True)
class NodeSnapshot:
    """The state of this node's ranks at the end of a generation. `offset_s` is Unix minus monotonic time."""

    generation: int
    taken_s: float
    offset_s: float
    entries: list[WorkerSnapshot] = field(default_factory=list)


class _PendingDump(NamedTuple):
    is_requested: asyncio.Event
    is_written: asyncio.Event


async def _wait_for(event: asyncio.Event, timeout_s: float) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()


class IncidentDiagnostics:
    """Serves the controller's RPCs for incident diagnostics and logs.

    The job's secrets must be added to `redactor` before the first worker starts.
    """

    def __init__(
        self,
        config: AgentConfig,
        logs: LogStorage,
        workers: NodeWorkers,
        announcements: AnnouncedMembership,
        rpc_handlers: RpcHandlers,
    ) -> None:
        node, run_dir = config.node, config.run_dir.absolute()
        self.redactor = Redactor(config.token)
        self.redactor.learn(os.environ)
        recorders = FlightRecorders(
            lambda number: None if (segment := workers.segment_of(number)) is None else segment.path
        )
        self.worker_dumps = WorkerDiagnostics(run_dir, self.redactor, recorders)
        self.log_indexer = LogIndexer(node, logs, lambda: [(w.number, w.slot) for w in workers.living()])
        self._log_thread = logs.thread
        self._node = node
        self._run_dir = run_dir
        self._workers = workers
        self._announcements = announcements
        self._recorders = recorders
        self._snapshots: dict[int, NodeSnapshot] = {}
        self._killed: dict[int, str] = {}  # worker -> reason for killing it, until it exits
        # Deaths without diagnostics files yet.
        self._unwritten: dict[int, _PendingDump] = {}
        self._incident_of: dict[str, int] = {}  # a worker's diagnostics directory -> its incident
        rpc_handlers.add("evidence", self._collect)
        rpc_handlers.add("evidence-files", self._files)
        rpc_handlers.add("logs", self._logs)
        rpc_handlers.add("last-lines", self._last_lines)
        rpc_handlers.add("reports", self._reports)
        rpc_handlers.add("stands", self._rank_states)
        rpc_handlers.add("waited-for", self._mark_waited_for)

    def announced(self, announce: Announce) -> None:
        """Snapshot the ranks and mark the log offsets before the workers receive a new generation."""
        newest = self._announcements.generation
        if newest is not None and announce.generation.number > newest:
            node_snapshot = self._snapshots.get(newest)
            if node_snapshot is None or time.time() - node_snapshot.taken_s > FRESH_S:
                self.snapshot()
        self.log_indexer.announced(announce.generation)

    def about_to_kill(self, worker: WorkerProcess, reason: str) -> None:
        """Snapshot the ranks before a suspect is killed, since its death unblocks those waiting for it."""
        self._killed[worker.number] = reason
        newest = self._announcements.newest
        if newest is None or worker.suspected_since_s is None:
            return
        if newest.generation.rank_of(worker.number) is not None:
            self.snapshot()

    def ended(self, worker: int, status: int | None) -> None:
        """Record a worker's exit in its log index."""
        # Prefer the kill reason: "SIGKILL" would look like a failure when the rank only migrated.
        self.log_indexer.ended(worker, self._killed.pop(worker, "") or describe_status(status))

    async def record_death(self, worker: WorkerProcess, event: WorkerExited) -> None:
        """Save diagnostics for a worker that died unexpectedly."""
        dump = _PendingDump(is_requested=asyncio.Event(), is_written=asyncio.Event())
        self._unwritten[worker.number] = dump
        try:
            await _wait_for(dump.is_requested, DEATH_DUMP_DELAY_S)  # let recovery start first
            if self._workers.get(worker.number) is not None:  # else its segment is closed
                await self.worker_dumps.dump_dead(worker, event)
        except OSError as error:
            log.error("cannot save diagnostics for worker %s: %s", worker.number, error)
        finally:
            del self._unwritten[worker.number]
            dump.is_written.set()

    def snapshot(self) -> NodeSnapshot | None:
        """Snapshot the ranks of the latest generation. Takes well under a millisecond per worker."""
        newest = self._announcements.newest
        if newest is None:
            return None
        generation = newest.generation
        node_snapshot = NodeSnapshot(
            generation=generation.number, taken_s=time.time(), offset_s=monotonic_offset_s()
        )
        for worker in self._workers:
            rank = generation.rank_of(worker.number)
            if rank is not None:
                node_snapshot.entries.append(self._snapshot_worker(worker, rank))
        self._recorders.forget_all_but({worker.number for worker in self._workers})
        self._snapshots[generation.number] = node_snapshot
        while len(self._snapshots) > MAX_SNAPSHOTS:
            del self._snapshots[min(self._snapshots)]
        return node_snapshot

    async def _collect(self, about: Mapping[str, Any]) -> bytes:
        """Handle "evidence" {incident, generation, reason, victims}: write the files and return a JSON
        summary.
        """
        incident, generation = int(about["incident"]), int(about["generation"])
        deadline = time.monotonic() + DEADLINE_S
        node_snapshot = self._snapshots.get(generation)
        if node_snapshot is None and generation == self._announcements.generation:
            node_snapshot = self.snapshot()  # no newer generation yet, so the ranks have not moved on
        _, (device_text, devices_from) = await asyncio.gather(
            self._collect_stacks(node_snapshot, deadline), host_dump.devices(DEADLINE_S)
        )
        entries = [] if node_snapshot is None else node_snapshot.entries
        numbers = {entry.worker for entry in entries} | {worker.number for worker in self._workers}
        victims = set(about.get("victims", numbers))
        dumps = [dump for number, dump in self._unwritten.items() if number in victims]
        for dump in dumps:  # recovery can be faster than DEATH_DUMP_DELAY_S
            dump.is_requested.set()
        await asyncio.gather(*(_wait_for(dump.is_written, DEADLINE_S) for dump in dumps))
        # A rank that failed after the request was sent belongs to the next incident.
        members = {entry.worker for past in self._snapshots.values() for entry in past.entries}
        members |= {number for number in numbers if self._announcements.rank_of(number) is not None}
        numbers -= members - victims
        folders = {
            number: [
                folder
                for folder in self.worker_dumps.folders(number)
                # Dead workers stay listed for a while. Assign their files to the first incident that reports
                # them.
                if self._incident_of.setdefault(folder, incident) == incident
            ]
            for number in sorted(numbers)
        }
        summary = {
            "node": self._node,
            "incident": incident,
            "generation": generation,
            "reason": self.redactor.clean_text(str(about.get("reason", ""))),
            "taken_s": None if node_snapshot is None else node_snapshot.taken_s,
            "workers": [self._summarize(entry, generation) for entry in entries],
            "folders": {number: found for number, found in folders.items() if found},
            "devices_from": devices_from,
        }
        return await asyncio.to_thread(self._write, incident, node_snapshot, summary, device_text)

    async def _files(self, about: Mapping[str, Any]) -> bytes:
        """Handle "evidence-files" {incident}: return this node's files as a size-limited .tar.gz."""
        return await asyncio.to_thread(bundle.pack_node, self._run_dir, int(about["incident"]), self._node)

    async def _logs(self, about: Mapping[str, Any]) -> bytes:
        """Handle "logs" (`Query` fields and cursors): return one batch of lines as JSON."""
        self.log_indexer.poll()
        await self._log_thread.catch_up()
        query, cursors = query_from(about), {str(k): int(v) for k, v in dict(about["cursors"]).items()}
        batch = await asyncio.to_thread(read_batch, self._run_dir, query, cursors)
        reply = {
            "lines": [line.to_list() for line in batch.lines],
            "cursors": batch.cursors,
            "more": batch.more,
        }
        return json.dumps(reply).encode()

    async def _last_lines(self, _: Mapping[str, Any]) -> bytes:
        """Handle "last-lines": return the log tails as a JSON list, or empty bytes if there are none."""
        self.log_indexer.poll()
        await self._log_thread.catch_up()
        lines = await asyncio.to_thread(last_lines, self._run_dir, self._node, self.redactor)
        return json.dumps([line.to_list() for line in lines]).encode() if lines else b""

    async def _reports(self, about: Mapping[str, Any]) -> bytes:
        """Handle "reports" {ranks, cursors}: return the next chunks of these ranks' step reports as JSON."""
        ranks = [int(rank) for rank in about["ranks"]]
        cursors = {str(file): int(offset) for file, offset in dict(about["cursors"]).items()}
        return json.dumps(await asyncio.to_thread(read_chunks, self._run_dir, ranks, cursors)).encode()

    # ---- stall detection ----

    async def _mark_waited_for(self, about: Mapping[str, Any]) -> bytes:
        """Handle "waited-for" {workers}: mark the workers that other nodes wait for, replacing older marks."""
        for number in about["workers"]:
            if (worker := self._workers.get(int(number))) is not None:
                worker.waited_marker = worker.progress_marker
        return b""

    async def _rank_states(self, about: Mapping[str, Any]) -> bytes:
        """Handle "stands": return the current state of this node's ranks as JSON, without requesting stacks."""
        newest = self._announcements.newest
        entries = []
        for worker in self._workers if newest is not None else ():
            assert newest is not None
            rank = newest.generation.rank_of(worker.number)
            if rank is not None:
                entries.append(
                    self._summarize(self._snapshot_worker(worker, rank, ask=False), newest.generation.number)
                )
        return json.dumps({"node": self._node, "workers": entries}).encode()

    # ---- snapshots ----

    def _snapshot_worker(self, worker: WorkerProcess, rank: int, *, ask: bool = True) -> WorkerSnapshot:
        segment, phase = worker.segment, phase_name(worker.segment)
        phase_s = (time.monotonic_ns() - segment.phase_since_ns) / 1e9
        raw = self._recorders.copy(worker.number)
        waited_s = waited_ns(raw, time.monotonic_ns()) / 1e9 if raw else 0.0
        if phase in _WAITING_PHASES:
            waited_s = max(waited_s, phase_s)
        details = self.worker_dumps.summaries.get(worker.number, {})
        alive = worker.alive and worker.dying is None
        entry = WorkerSnapshot(
            worker=worker.number,
            rank=rank,
            alive=alive or "state" in details,  # a suspect was alive when it was sampled
            step=segment.step,
            loop_exit_step=segment.loop_exit_step,
            phase=phase,
            phase_s=phase_s,
            collectives=segment.collectives,
            waited_s=waited_s,
            state=str(details.get("state", "")),
            flight_recorder=raw,
            stacks_file=worker.stacks,
            stacks_from=str(details.get("stacks_from", "")),
        )
        if ask and alive and worker.suspected_since_s is None and waited_s > LONG_WAIT_S:
            before = stacks.size(worker.stacks)
            if stacks.ask(worker):
                entry.dump_from = before
        return entry

    async def _collect_stacks(self, node_snapshot: NodeSnapshot | None, deadline: float) -> None:
        """Read the stack dumps that were requested for a snapshot."""
        waiting = (
            [] if node_snapshot is None else [s for s in node_snapshot.entries if s.dump_from is not None]
        )
        for entry in waiting:
            assert entry.dump_from is not None
            dumped = await stacks.wait_for_dump(entry.stacks_file, entry.dump_from, deadline)
            entry.stacks = self.redactor.clean(dumped).decode("utf-8", "backslashreplace")
            entry.stacks_from = "faulthandler" if dumped else "nowhere: the worker did not respond"

    def _summarize(self, entry: WorkerSnapshot, generation: int) -> dict[str, Any]:
        details = self.worker_dumps.summaries.get(entry.worker, {})
        at = stacks.main_thread(entry.stacks) or str(details.get("main_thread", ""))
        return {
            "worker": entry.worker,
            "rank": entry.rank,
            "alive": entry.alive,
            "ended": details.get("ended", ""),
            "step": entry.step,
            "loop_exit_step": entry.loop_exit_step,
            "phase": entry.phase,
            "phase_s": round(entry.phase_s, 3),
            "collectives": entry.collectives,
            "waited_s": round(entry.waited_s, 3),
            "state": entry.state,
            "at": at,
            "stacks_from": entry.stacks_from,
            "groups": for_comparison(entry.flight_recorder, generation) if entry.flight_recorder else [],
        }

    # ---- files ----

    def _write(
        self, incident: int, node_snapshot: NodeSnapshot | None, summary: dict[str, Any], device_text: str
    ) -> bytes:
        folder = bundle.node_folder(self._run_dir, incident, self._node)
        shutil.rmtree(folder, ignore_errors=True)  # a repeated request replaces the earlier files
        private_files.make_directory(folder)
        bundle.remove_old_folders(self._run_dir, self._node)
        clean = self.redactor.clean_text
        if device_text:
            private_files.write(folder / "devices.txt", clean(device_text))
        lines, why = host_dump.kernel_lines()
        notable = [clean(line) for line in host_dump.notable(lines, time.time() - host_dump.RECENT_S)]
        private_files.write(folder / "kernel.txt", clean("\n".join(lines) or why) + "\n")
        private_files.write(
            folder / "host.json", json.dumps(host_dump.host(self._run_dir, Path("/dev/shm")), indent=1) + "\n"
        )
        for entry in [] if node_snapshot is None else node_snapshot.entries:
            assert node_snapshot is not None
            self._write_worker(folder / f"worker-{entry.worker}", entry, node_snapshot)
        summary = {**summary, "folder": str(folder.relative_to(self._run_dir)), "notable": notable}
        private_files.write(folder / "node.json", json.dumps(summary, indent=1) + "\n")
        return json.dumps(summary).encode()

    def _write_worker(self, folder: Path, entry: WorkerSnapshot, node_snapshot: NodeSnapshot) -> None:
        private_files.make_directory(folder)
        counters = {
            name: getattr(entry, name)
            for name in ("worker", "rank", "alive", "step", "phase", "phase_s", "collectives", "waited_s")
        }
        counters |= {"generation": node_snapshot.generation, "taken_s": node_snapshot.taken_s}
        private_files.write(folder / "counters.json", json.dumps(counters, indent=1) + "\n")
        if entry.flight_recorder:
            groups = detailed_groups(entry.flight_recorder, node_snapshot.offset_s)
            private_files.write(folder / "collectives.json", json.dumps(groups, indent=1) + "\n")
        if entry.stacks:
            private_files.write(folder / "stacks.txt", entry.stacks)
        for stream in STREAMS:
            data = tail_of_lines(log_path(self._run_dir, entry.worker, stream), LOG_TAIL_BYTES)
            if data:
                private_files.write(folder / f"{stream}.tail", self.redactor.clean(data))
