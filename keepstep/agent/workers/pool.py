"""This node's worker processes with their shared-memory segments, slots and logs."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import shutil
import signal
import sys
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from keepstep import clock
from keepstep.agent.undo.service import SpoolOwner
from keepstep.agent.workers import limits, procfs
from keepstep.agent.workers.counters import phase_name, published_of, step_of
from keepstep.agent.workers.environment import (
    WorkerPlacement,
    command_line,
    forkserver_environment,
    spare_server_environment,
    spare_server_program,
    starter_command_line,
    worker_environment,
)
from keepstep.agent.workers.forkserver import ForkServer, Preloader, SpareForks
from keepstep.agent.workers.log_files import log_paths
from keepstep.agent.workers.log_storage import LogStorage
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.agent.workers.prestart import PrestartedProcess, has_room_for, warn_of_cold_start
from keepstep.agent.workers.process import Process
from keepstep.agent.workers.server import WorkerConnection
from keepstep.agent.workers.state_file import SavedWorker
from keepstep.core.actions import Prepare, StartWorker
from keepstep.core.events import WorkerExited
from keepstep.errors import UsageError, WireError
from keepstep.system.paths import exists
from keepstep.wire.forking import WaitingChild
from keepstep.wire.memory import shared_memory
from keepstep.wire.memory.flight_recorder import flight_recorder_path
from keepstep.wire.memory.shared_memory import DEFAULT_RECORD_BYTES, WaitsFor, WorkerSegment
from keepstep.wire.memory.standstill import POLL_S, StandstillWait
from keepstep.wire.messages import JobSpec
from keepstep.wire.transport.tls import TlsFiles

# A replacement that is this many steps ahead has its own records for every step that may be needed.
_SUPERSEDED_STEPS = 2
_KEPT_GENERATIONS = 2
_LATE_HEARTBEAT_S = 3.0
_KEPT_DEAD_SPARES = 16
_START_EXIT_WAIT_S = 2.0
_SERVER_LOG = "fork-server.log"

log = logging.getLogger(__name__)
_CGROUPS = Path("/sys/fs/cgroup")


class OomWatch:
    """Counts OOM kills in the agent's cgroup, which its workers share."""

    def __init__(self, files: list[Path] | None = None) -> None:
        self._files = _event_files() if files is None else files
        self._seen = self._count()

    def grew(self) -> bool:
        """Return whether there were OOM kills since the last call."""
        before, self._seen = self._seen, self._count()
        return self._seen > before

    def _count(self) -> int:
        total = 0
        for path in self._files:
            try:
                lines = path.read_text().splitlines()
            except OSError:
                continue
            total += sum(int(line.split()[1]) for line in lines if line.startswith("oom_kill "))
        return total


def _event_files() -> list[Path]:
    """Return this process's memory.events (cgroup v2) and memory.oom_control (v1) files that exist."""
    try:
        memberships = Path("/proc/self/cgroup").read_text().splitlines()
    except OSError:
        return []
    found = []
    for line in memberships:
        _, controllers, path = line.split(":", 2)
        if not controllers:
            found += [root / path.lstrip("/") / "memory.events" for root in (_CGROUPS, _CGROUPS / "unified")]
        elif "memory" in controllers.split(","):
            found.append(_CGROUPS / "memory" / path.lstrip("/") / "memory.oom_control")
    return [path for path in found if exists(path)]


@dataclass(eq=False, slots=True)
class WorkerProcess:
    """A live or dead worker of this node. `python_pid` is the process that sent its Hello."""

    number: int
    slot: int
    segment: WorkerSegment
    stacks: Path
    process: Process
    placement: WorkerPlacement | None = None  # unknown if it was adopted
    world_size: int = 0  # with which it was started; 0 if an earlier release did that
    link: WorkerConnection | None = None
    python_pid: int | None = None
    suspected_since_s: float | None = None
    killed_on_purpose: bool = False
    died_in: int | None = None
    waited_marker: tuple[int, ...] | None = None
    dying: WorkerExited | None = (
        None  # the early exit report, sent while its process or group is still exiting
    )
    last_exit: WorkerExited | None = None  # the latest report, early or not
    before_init: bool = False
    prepare: Prepare | None = None  # resent when a spare that waited before init() reconnects

    @property
    def files(self) -> tuple[Path, ...]:
        """The worker's files in the segment directory, which need not exist."""
        return Path(self.segment.path), self.stacks, Path(flight_recorder_path(self.segment.path))

    @property
    def spool_owner(self) -> SpoolOwner:
        """The worker, as its undo log needs it. Any thread."""
        step = 0
        with contextlib.suppress(ValueError):  # the segment has just been closed
            step = self.segment.step
        last = self.last_exit
        was_killed = last is not None and last.status == -signal.SIGKILL
        is_explained = self.killed_on_purpose or (last is not None and last.oom_killed)
        return SpoolOwner(self.segment.path, step, not self.alive, was_killed and not is_explained)

    @property
    def progress_marker(self) -> tuple[int, ...]:
        """A value that changes whenever the worker makes progress."""
        segment = self.segment
        return segment.generation, segment.step, segment.phase_since_ns, segment.collectives

    @property
    def blocks_other_nodes(self) -> bool:
        """Whether ranks on other nodes wait for this worker and it has not progressed since they reported it."""
        return self.waited_marker is not None and self.waited_marker == self.progress_marker

    @property
    def alive(self) -> bool:
        return self.process.alive

    @property
    def pid(self) -> int:
        """The PID of the process that sent Hello, or until then of the process that the agent started."""
        return self.python_pid or self.process.pid

    def waits_for_input(self) -> bool:
        """Return whether the script is blocked on the launcher's input, as at a breakpoint."""
        return self.alive and procfs.is_reading_input(self.pid)

    def is_heartbeat_late(self) -> bool:
        """Return whether the thread that publishes the rank's wait has not run lately, as when the GIL is held."""
        return 0 < self.segment.heartbeat_ns < time.monotonic_ns() - 1e9 * _LATE_HEARTBEAT_S

    def waits_for_other_gpus(self) -> bool:
        """Return whether the rank's GPU is known to be in a collective."""
        return self.segment.wait.waits_for is WaitsFor.COLLECTIVE and not self.is_heartbeat_late()

    @property
    def status(self) -> int | None:
        """The exit status from the kernel or the worker's segment. None while it runs or if unknown."""
        if self.alive or self.process.status is not None:
            return self.process.status
        return self.segment.exit_status if self.dying is None else self.dying.status


class NodeWorkers:
    """The workers of this node.

    `on_exit(worker, event)` runs once a process and its group have exited. For a process killed by a signal it
    also runs earlier, as soon as the process stops executing. So it does for a failed one whose group is slow to exit.
    """

    def __init__(
        self,
        *,
        node: str,
        token: str,
        logs: LogStorage,
        announcements: AnnouncedMembership,
        on_exit: Callable[[WorkerProcess, WorkerExited], None],
        tls: TlsFiles | None = None,
        cpus: Mapping[int, frozenset[int]] | None = None,
    ) -> None:
        self._tls = tls
        self._cpus = cpus or {}
        self._node = node
        self._token = token
        self._logs = logs
        self._run_dir = logs.run_dir
        self._announcements = announcements
        self._on_exit = on_exit
        self._workers: dict[int, WorkerProcess] = {}
        self._oom = OomWatch()
        self._preloader = Preloader()
        # By the CPUs of their slots, because OpenMP and BLAS libraries size and place their threads when they load.
        self._spare_forks: dict[frozenset[int], SpareForks] = defaultdict(SpareForks)
        self._starting: dict[int, asyncio.Task[None]] = {}  # by worker, unless its start is cancelled
        self._prestarting: dict[int, asyncio.Task[None]] = {}  # by slot
        self._tasks: set[asyncio.Task[Any]] = set()
        self._prestarted: dict[int, PrestartedProcess] = {}  # by slot

    def __iter__(self) -> Iterator[WorkerProcess]:
        return iter(list(self._workers.values()))

    def get(self, number: int) -> WorkerProcess | None:
        return self._workers.get(number)

    def send_to(self, number: int, message: object) -> None:
        """Send a message to a worker if it is connected."""
        worker = self._workers.get(number)
        if worker is not None and isinstance(message, Prepare):
            worker.prepare = message
        if worker is not None and worker.link is not None:
            worker.link.send(message)

    def living(self) -> list[WorkerProcess]:
        return [worker for worker in self._workers.values() if worker.alive]

    def segment_of(self, number: int) -> WorkerSegment | None:
        """Return the segment of a live or dead worker, or None if it has been removed."""
        worker = self._workers.get(number)
        return None if worker is None else worker.segment

    def expect_start(self, number: int, task: asyncio.Task[None]) -> None:
        """Register the task that will call `start` for a worker. The controller limits how long that may take."""
        self._drop_dead_spares()
        self._starting[number] = task
        task.add_done_callback(lambda _: self._starting.pop(number, None))
        self._track(task)

    def _track(self, task: asyncio.Task[Any]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def is_starting(self, number: int) -> bool:
        return number in self._starting

    async def wait_for_start(self, number: int) -> None:
        """Wait until a worker is known. Its process may connect before the thread that starts it has returned."""
        if number in self._starting:
            await asyncio.wait([self._starting[number]])

    def cancel_start(self, number: int) -> bool:
        """Cancel a worker's start, and return whether there was one.

        Its task goes on, because a thread may be using its descriptors. It kills a process that still starts.
        """
        return self._starting.pop(number, None) is not None

    @contextlib.asynccontextmanager
    async def _spare_child(
        self, spec: JobSpec, placement: WorkerPlacement
    ) -> AsyncIterator[WaitingChild | None]:
        """Provide a forked process, or None for a normal start. One that gets no order is ended."""
        cpus = self._cpus.get(placement.slot, frozenset())

        async def start_server() -> ForkServer:
            environment = spare_server_environment(spec, placement.slot, placement.segment.parent)
            async with self._logs.opened(self._run_dir / "logs" / _SERVER_LOG) as (output,):
                return await ForkServer.start(
                    spare_server_program(),
                    command_line(spec),
                    environment,
                    directory=spec.working_dir or None,
                    output=output,
                    cpus=cpus,
                )

        may_fork = placement.bootstrap == "spare" and spec.launch != "program" and not spec.preload
        child = await self._spare_forks[cpus].child(start_server) if may_fork else None
        try:
            yield child
        finally:
            if child is not None:
                child.discard()

    async def start(
        self, action: StartWorker, spec: JobSpec, segment_dir: Path, socket: Path
    ) -> WorkerProcess | None:
        """Start a worker after `expect_start`, and return None if that is cancelled.

        Raises:
            UsageError: If the command cannot be run.
            OSError: For other failures.
        """
        number = action.worker
        if number in self._workers:
            raise UsageError(f"worker {number} was already started: worker IDs are never reused")
        segment_path, stacks = _files(segment_dir, number)
        placement = WorkerPlacement(
            worker=number,
            node=self._node,
            slot=action.slot,
            socket=socket,
            segment=segment_path,
            stacks=stacks,
            run_dir=self._run_dir,
            rank=action.rank,
            master_addr=action.master_addr,
            restart_count=action.restart_count,
            bootstrap=action.bootstrap,
            finds_saves=action.finds_saves,
            must_load=action.must_load,
        )
        if spec.preload and spec.launch != "program":
            await self._preloader.load(spec.preload, partial(forkserver_environment, spec, segment_dir))
        async with contextlib.AsyncExitStack() as stack:
            child = None
            if action.slot not in self._prestarted:
                child = await stack.enter_async_context(self._spare_child(spec, placement))
            if not self.is_starting(number):
                return None
            segment = WorkerSegment.create(
                str(segment_path), number, spec.record_bytes or DEFAULT_RECORD_BYTES
            )
            on_failure = stack.enter_context(contextlib.ExitStack())
            on_failure.callback(segment_path.unlink, missing_ok=True)
            on_failure.callback(segment.close)
            process = await self._spawn(spec, placement, child)
            if self._starting.pop(number, None) is None:
                await process.end()
                return None
            on_failure.pop_all()
        worker = WorkerProcess(
            number=number,
            slot=action.slot,
            segment=segment,
            stacks=stacks,
            process=process,
            placement=placement,
            world_size=spec.world_size,
        )
        process.on_group_delay = partial(self._report_early, worker)
        process.before_kill = partial(self.await_standstill, worker, "is killed")
        self._workers = dict(sorted({**self._workers, number: worker}.items()))  # starts end in any order
        return worker

    def prestart_successor(self, number: int, spec: JobSpec, memory_bytes: int) -> None:
        """Start the process of the next spare on a worker's slot, unless the job has `--preload`."""
        worker = self._workers[number]
        if worker.placement is None or worker.slot in self._prestarted or self._preloader.server is not None:
            return
        if not has_room_for(memory_bytes * (spec.ranks_per_node or spec.world_size)):
            warn_of_cold_start(number, f"there is no room for another {memory_bytes >> 20} MiB per rank")
            return
        spec = replace(spec, world_size=worker.world_size)
        placement = replace(worker.placement, rank=None, bootstrap="spare", finds_saves=False, must_load=None)
        self._prestarting[worker.slot] = asyncio.create_task(self._prestart(worker, spec, placement))
        self._track(self._prestarting[worker.slot])

    async def _prestart(self, worker: WorkerProcess, spec: JobSpec, placement: WorkerPlacement) -> None:
        def is_wanted() -> bool:
            return worker.alive and self._prestarting.get(worker.slot) is asyncio.current_task()

        prestarted = PrestartedProcess(self._logs, worker.number)
        try:
            async with self._spare_child(spec, placement) as child:
                if not is_wanted():
                    return
                environment = worker_environment(spec, placement, self._token, tls=self._tls)
                await prestarted.start(partial(self._start_process, spec, placement, child), environment)
        except (OSError, UsageError) as error:
            warn_of_cold_start(worker.number, f"cannot prestart a process: {error}")
            return
        if is_wanted():
            self._prestarted[worker.slot] = prestarted
        else:
            await prestarted.end()

    def adopt(self, saved: Iterable[SavedWorker], segment_dir: Path) -> None:
        """Adopt a previous agent's workers. Dead ones are included for the state in their segments."""
        for known in saved:
            number = known.number
            segment_path, stacks = _files(segment_dir, number)
            try:
                segment = WorkerSegment.open(str(segment_path))
            except (OSError, WireError) as error:
                log.error(
                    "cannot adopt worker %s because its shared-memory segment is lost: %s", number, error
                )
                continue

            process = None
            if known.alive:
                process = Process.adopt(known.pid, known.started, partial(self._ended, number))
            if process is None:
                process = Process.exited(known.pid, known.started, known.status)
                segment.nccl_generation = None
            worker = self._workers[number] = WorkerProcess(
                number=number,
                slot=known.slot,
                world_size=known.world_size,
                segment=segment,
                stacks=stacks,
                process=process,
                python_pid=known.python_pid if process.alive else None,
                died_in=None if process.alive else known.died_in or self._announcements.generation or 0,
            )
            process.on_group_delay = partial(self._report_early, worker)
            process.before_kill = partial(self.await_standstill, worker, "is killed")

    def describe(self) -> list[dict[str, Any]]:
        """Return the workers as JSON values for the state file."""
        return [
            asdict(
                SavedWorker(
                    number=worker.number,
                    slot=worker.slot,
                    pid=worker.process.pid,
                    started=worker.process.started,
                    alive=worker.alive,
                    status=worker.process.status,
                    python_pid=worker.python_pid,
                    died_in=worker.died_in,
                    world_size=worker.world_size,
                )
            )
            for worker in self._workers.values()
        ]

    def hello_fields(self, unreported: Collection[int]) -> dict[str, Any]:
        """Return the worker fields of AgentHello.

        Workers in `unreported` are listed as alive, because their detailed exit events are about to be sent.
        """
        known = [worker for worker in self._workers.values() if worker.number not in unreported]
        dead = [worker for worker in known if not worker.alive]
        running = [worker.number for worker in self._workers.values() if worker.alive or worker not in known]
        since = self._announcements.fresh_since
        return {
            "workers": (*running, *self._starting),
            "pids": {w.number: w.python_pid for w in self._workers.values() if w.alive and w.python_pid},
            "exited": {w.number: w.status for w in dead if w.status is not None},
            "finished": tuple(
                w.number
                for w in dead
                if w.segment.finished_step is not None and w.segment.generation >= since
            ),
        }

    def published(self) -> int:
        """Return the latest step that all ranks are known to hold, according to the local segments."""
        # Ignore segments from before a full restart, which would overstate the progress.
        fresh_since = self._announcements.fresh_since
        return max(
            (published_of(w.segment) for w in self._workers.values() if w.segment.generation >= fresh_since),
            default=0,
        )

    def drop_superseded(self) -> None:
        """Remove the segments of long-dead workers whose ranks have newer records elsewhere."""
        newest = self._announcements.generation or 0
        for worker in list(self._workers.values()):
            if worker.died_in is not None and self._superseded(worker):  # chunks are large: free them first
                worker.segment.chunks.clear()
            if (
                worker.died_in is not None
                and worker.died_in + _KEPT_GENERATIONS < newest
                and self._superseded(worker)
            ):
                self._drop(worker)

    def _drop_dead_spares(self) -> None:
        """Spares may keep failing for weeks without a new generation."""
        dead = [
            worker
            for worker in self._workers.values()
            if not worker.alive
            and self.is_spare(worker)
            and not self._announcements.has_been_member(worker.number)
        ]
        for worker in dead[:-_KEPT_DEAD_SPARES]:
            self._drop(worker)

    def _drop(self, worker: WorkerProcess) -> None:
        del self._workers[worker.number]
        self._announcements.forget(worker.number)
        worker.segment.close()
        for path in worker.files:
            with contextlib.suppress(OSError):
                path.unlink()

    def kill_all(self) -> None:
        """Send SIGKILL to all workers. Those with NCCL communicators get it after `await_standstill`."""
        for worker in self.living():
            if worker.segment.nccl_generation is None:
                worker.process.kill()
            else:
                self._track(asyncio.create_task(worker.process.end()))

    async def await_standstill(self, worker: WorkerProcess, fate: str) -> None:
        """Wait until the end of a worker can fault no other GPU. Does not yield if it has no NCCL communicators."""
        if not worker.alive or (generation := worker.segment.nccl_generation) is None:
            return
        wait = StandstillWait(f"worker {worker.number} {fate}", generation, log.warning)
        while worker.alive and not wait.is_over(peer.segment for peer in self.living()):
            await asyncio.sleep(POLL_S)

    def forward(self, worker: WorkerProcess, number: int, grace_s: float, *, wrapper: bool) -> None:
        """Pass a stop signal on to a rank. A spare is killed: its handler would save state that is not the job's."""
        if self.is_spare(worker):
            worker.process.kill()
        else:
            worker.process.forward(number, grace_s, wrapper=wrapper)

    def is_spare(self, worker: WorkerProcess) -> bool:
        """Return whether a worker has no rank. Before the first generation, only idle workers count as
        spares.
        """
        if self._announcements.newest is None:
            return phase_name(worker.segment) == "PARKED"
        return worker.number not in self._announcements.newest.generation.members

    async def end_all(self, grace_s: float = 0.0) -> None:
        """Stop all workers and wait for them, allowing `grace_s` seconds after SIGTERM."""
        self._cancel_starts()
        idle = [prestarted.end() for prestarted in self._prestarted.values()]
        await asyncio.gather(*idle, *(worker.process.end(grace_s) for worker in self.living()))
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=_START_EXIT_WAIT_S)

    def _cancel_starts(self) -> None:
        self._starting.clear()
        self._prestarting.clear()
        self._preloader.cancel()
        for forks in self._spare_forks.values():
            forks.cancel()

    def release(self) -> None:
        """Stop monitoring all workers and leave them running. Then call `close`."""
        for worker in self._workers.values():
            worker.process.release()
        for prestarted in self._prestarted.values():
            prestarted.discard()
        self._cancel_starts()

    def close(self) -> None:
        """Stop the fork servers, which may block, and unmap all segments."""
        self._preloader.close()
        for forks in self._spare_forks.values():
            forks.close()
        for worker in self._workers.values():
            worker.segment.close()
        self._workers.clear()

    async def _spawn(self, spec: JobSpec, placement: WorkerPlacement, child: WaitingChild | None) -> Process:
        environment = worker_environment(spec, placement, self._token, tls=self._tls)
        on_exit = partial(self._ended, placement.worker)
        prestarted = self._prestarted.pop(placement.slot, None)
        if prestarted is not None and (
            process := await prestarted.assign(placement.worker, environment, on_exit)
        ):
            return process
        try:
            async with self._logs.opened(*log_paths(self._run_dir, placement.worker)) as (stdout, stderr):
                process = await self._start_process(
                    spec, placement, child, environment, stdout=stdout, stderr=stderr, on_exit=on_exit
                )
            limits.restore_for_child(process.pid)
            return process
        except (FileNotFoundError, PermissionError, NotADirectoryError) as error:
            raise UsageError(
                f"cannot run {command_line(spec)[0]!r}: {error.strerror} ({error.filename})"
            ) from None

    async def _start_process(
        self,
        spec: JobSpec,
        placement: WorkerPlacement,
        child: WaitingChild | None,
        environment: Mapping[str, str],
        **options: Any,
    ) -> Process:
        """Fork or start the process of a placement. `options` are further arguments of `Process.start`."""
        command = command_line(spec)
        starter = starter_command_line(spec, placement)
        options.update(directory=spec.working_dir or None, stdin=_input_of(placement))
        if child is not None:
            try:
                # It has its CPUs from its server.
                return await Process.fork(child, command, environment, fallback=starter, **options)
            except OSError as error:
                log.warning("a spare imports torch itself, because its fork has failed: %s", error)
        options["cpus"] = self._cpus.get(placement.slot, ())
        if (server := self._preloader.server) is not None:
            child = await asyncio.to_thread(server.channel.fork)
            return await Process.fork(child, command, environment, **options)
        if starter is not None:
            program = os.path.join(spec.working_dir, command[0]) if os.sep in command[0] else command[0]
            if await asyncio.to_thread(shutil.which, program) is None:
                raise UsageError(f"cannot run {command[0]!r}: No such file, or it is not executable")
        return await Process.start(starter or command, environment, **options)

    def _ended(self, number: int) -> None:
        worker = self._workers.get(number)
        if worker is None:  # its start was cancelled
            return
        worker.died_in = self._announcements.generation or 0
        worker.segment.nccl_generation = None
        early_report = worker.dying
        self._on_exit(
            worker,
            replace(early_report, gone=True) if early_report else self._exit_event(worker, worker.status),
        )

    def dying(self, number: int, pid: int, fatal_signal: int) -> None:
        """Report an exit early, once a fatal signal has stopped the worker's process from executing."""
        worker = self._workers.get(number)
        if worker is not None and worker.alive and worker.process.pid == pid:
            worker.process.kill()  # kill the whole group, since DataLoader workers hold its sockets open
            self._report_early(worker, -fatal_signal)

    def _report_early(self, worker: WorkerProcess, status: int | None) -> None:
        """Let a recovery begin while the worker still holds its slot."""
        worker.segment.nccl_generation = None
        status = worker.segment.exit_status if status is None else status
        if worker.dying is None and status != 0:
            worker.dying = replace(self._exit_event(worker, status), gone=False)
            self._on_exit(worker, worker.dying)

    def _exit_event(self, worker: WorkerProcess, status: int | None) -> WorkerExited:
        return WorkerExited(
            worker=worker.number,
            status=status,
            step=step_of(worker.segment) or 0,
            phase=phase_name(worker.segment),
            published=self.published(),
            first_evidence_s=worker.suspected_since_s or clock.running_s(),
            oom_killed=status in (-9, None) and self._oom.grew(),
        )

    def _superseded(self, dead: WorkerProcess) -> bool:
        if self.published() >= dead.segment.step + _SUPERSEDED_STEPS:
            return True  # every rank holds a later step
        for rank in self._announcements.ranks_run(dead.number):
            history = self._announcements.rank_history(rank)
            later = [self.segment_of(number) for number in history[: history.index(dead.number)]]
            wanted = dead.segment.step + _SUPERSEDED_STEPS
            if not any(segment is not None and segment.step >= wanted for segment in later):
                return False
        return True


def _input_of(placement: WorkerPlacement) -> int | None:
    """Return the launcher's standard input, which ranks share as under torchrun, or None if the worker gets none.

    A spare of transparent mode sets it aside until it takes over. Other spares would consume it while they warm up.
    """
    if sys.__stdin__ is None:  # it was closed at the start, so descriptor 0 is now some other file
        return None
    return 0 if placement.rank is not None or placement.bootstrap in ("restart", "spare") else None


def _files(segment_dir: Path, number: int) -> tuple[Path, Path]:
    """Return the paths of a worker's segment and stack dump file."""
    path = shared_memory.segment_path(segment_dir, number)
    return path, path.with_suffix(".stacks")
