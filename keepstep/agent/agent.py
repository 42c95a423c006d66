"""The asyncio driver that connects the controller to one node's worker processes.

The agent makes no decisions about the job. It executes the controller's actions in order and reports events
back. `Agent(AgentConfig(...)).run()` returns when the controller stops the job or stays unreachable for too
long. If a standalone agent is killed, its workers keep training and the next agent of the same run adopts
them.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from keepstep.agent.adoption import Adoption
from keepstep.agent.checkpoints import CheckpointService
from keepstep.agent.config import AgentConfig
from keepstep.agent.control.client import ControllerConnection, ProtocolMismatchError
from keepstep.agent.control.failover import RaftFollower
from keepstep.agent.control.outbox import ResendBuffer
from keepstep.agent.diagnostics.incident_dump import IncidentDiagnostics
from keepstep.agent.directories import DirectoryService
from keepstep.agent.draining import NodeDrainer
from keepstep.agent.file_keeper import CHECK_INTERVAL_S, FileKeeper
from keepstep.agent.health import HealthFilter, watch_health
from keepstep.agent.logs.console import ConsoleRouter
from keepstep.agent.memory_writer import MemoryWriter
from keepstep.agent.metrics import create_metrics_listener
from keepstep.agent.network import serve_prober
from keepstep.agent.nvlink import nvlink_labels
from keepstep.agent.peers.bandwidth import BandwidthService
from keepstep.agent.peers.service import PeerService
from keepstep.agent.rpc import RpcHandlers
from keepstep.agent.store import GenerationStore
from keepstep.agent.tasks import TaskSet, tick
from keepstep.agent.undo.service import UndoLogService
from keepstep.agent.watchdog.sampler import Sampler
from keepstep.agent.watchdog.stalls import StallRequests
from keepstep.agent.watchdog.suspects import SuspectReporter
from keepstep.agent.worker_service import WorkerService
from keepstep.agent.workers import cleanup, procfs, stale_locks
from keepstep.agent.workers.backfill import BackfillRunner
from keepstep.agent.workers.kept_inputs import KeptInputs
from keepstep.agent.workers.limits import open_files_warning
from keepstep.agent.workers.log_files import log_path
from keepstep.agent.workers.log_storage import LogStorage
from keepstep.agent.workers.machine_errors import machine_error_in
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.agent.workers.pool import NodeWorkers, WorkerProcess
from keepstep.agent.workers.runtime_dirs import RuntimeDirs, repeat_if_removed
from keepstep.agent.workers.server import WorkerSocket
from keepstep.core import actions as act
from keepstep.core.actions import Announce, KillWorker, Probe, Release, StandBy, StartWorker
from keepstep.core.detection.hangs import Suspicion
from keepstep.core.devices import gpu_name, visible_devices
from keepstep.core.events import Event, StorageFailed, UsageRejected, WorkerExited, WorkerFinished
from keepstep.core.process_status import describe_status
from keepstep.core.state.nodes import NVLINK_LABEL
from keepstep.errors import ProtectionError, UsageError, WireError
from keepstep.exit_codes import EXIT_RESTART_IN_PLACE
from keepstep.inputs.storage_errnos import STORAGE_ERRNOS, TRANSIENT_ERRNOS
from keepstep.ledger.rundir import RunDirectory
from keepstep.system.event_loop import result_within
from keepstep.wire.identity import process_instance
from keepstep.wire.messages import (
    PROTOCOL_VERSION,
    AgentHello,
    AgentWelcome,
    AnnounceChange,
    Ask,
    JobSpec,
    Stop,
)

CANNOT_RUN_STATUS = 127  # same status as a shell
SOCKET_NAME = "agent.sock"
FLUSH_TIMEOUT_S = 2.0
DUMP_TIMEOUT_S = 2.0
LOG_POLL_INTERVAL_S = 0.2
# How long to wait for calls that a file server can block.
STARTUP_WAIT_S = 10.0
LAST_LINES_WAIT_S = 5.0
CLEANUP_WAIT_S = 30.0
# After these, a spare or its drill uses the agent's directories.
_NEED_FILES = (Announce, AnnounceChange, act.Prepare, act.StartDrill)

log = logging.getLogger(__name__)


def _signal_by_name(name: str) -> signal.Signals:
    return signal.Signals.__members__.get(name, signal.SIGTERM)


class Agent:
    """The agent of one node. Call `run` once, in the main thread's event loop."""

    def __init__(self, config: AgentConfig) -> None:
        self._config = config
        self._labels = dict(config.labels)
        self._notify = config.log_line or (lambda text, level: None)
        self._spec: JobSpec | None = None
        self._dirs = RuntimeDirs()
        self._tasks = TaskSet()
        self._stopping: asyncio.Task[None] | None = None
        self._guarding: asyncio.Task[None] | None = None
        self._held_exits: dict[int, asyncio.Task[None]] = {}  # by worker; see `_report_early_exit`
        self._detached = False
        self._leaving: str | None = None  # the reason for leaving, until it is sent to the controller
        self._resend = ResendBuffer()
        self.ended: Stop | None = None  # the controller's message that ended the job

        run_dir = config.run_dir.absolute()
        self._announcements = AnnouncedMembership()
        self._logs = LogStorage(run_dir)
        self._console_router = ConsoleRouter(config, self._announcements, self._logs.thread)
        self.rpc_handlers = RpcHandlers()
        BandwidthService(config.advertise, config.tls).answer(self.rpc_handlers)
        if config.prober is not None:
            serve_prober(config.prober, self.rpc_handlers)
        self._store = GenerationStore()
        self._workers = NodeWorkers(
            node=config.node,
            token=config.token,
            logs=self._logs,
            announcements=self._announcements,
            on_exit=self._worker_exited,
            cpus=config.cpus,
            tls=config.tls,
        )
        self._diagnostics = IncidentDiagnostics(
            config, self._logs, self._workers, self._announcements, self.rpc_handlers
        )
        self._controller = ControllerConnection(
            config.controller_url,
            self._hello,
            self._on_welcome,
            self._execute,
            token=config.token,
            redactor=self._diagnostics.redactor,
            named=config.controller_named,
            tls=config.tls,
            log_line=self._notify,
            has_job=lambda: self._spec is not None,
        )
        if not config.embedded:
            self.expect_remote_controller()
        self._undo_log = UndoLogService(
            lambda: {worker.number: worker.spool_owner for worker in self._workers}
        )
        self._peers = PeerService(
            config, self._announcements, self._store, self._workers.segment_of, self._workers.published
        )
        self._peers.records.recent_changes = self._undo_log.answer
        self._follower = RaftFollower(config, self._controller.outage_s, self._follow_controller)
        self._follower.serve(self.rpc_handlers, self._peers)
        self._kept_inputs = KeptInputs(
            lambda: self._dirs.segments,
            lambda number: any(worker.number == number for worker in self._workers.living()),
        )
        self._worker_service = WorkerService(
            config.advertise,
            self._workers,
            self._announcements,
            self._peers,
            send=self._report,
            on_hello=self._on_hello,
            keep_inputs=self._kept_inputs.request,
            workers_outlive_agent=not config.embedded,
        )
        self._adoption = Adoption(config, self._workers, self._announcements, self._peers)
        self._files = FileKeeper(config.node, self._dirs, self._workers, self._adoption, self._report)
        self._backfill = BackfillRunner(self._logs, self._controller.send)
        self._checkpoints = CheckpointService(config.node, self._controller.send, self._notify)
        self._directories = DirectoryService(run_dir, lambda: self._spec, self.rpc_handlers)
        self._memory_writer = MemoryWriter(
            config, self._logs, self._worker_service.fetch, self._controller.send
        )
        self.draining = NodeDrainer(
            self._workers,
            self._announcements,
            self._controller.send,
            self.leave,
            self._peers.mirrors.may_be_needed,
        )
        self._suspects = SuspectReporter(
            self._diagnostics.worker_dumps, self._workers.published, self._controller.send
        )
        self._sampler = Sampler(
            self._workers,
            self._announcements,
            node=config.node,
            send=self._controller.send,
            suspect=self._suspect,
            sampled=self._suspects.retract_resumed,
            config=config.vitals,
        )
        redact = self._diagnostics.redactor.clean_text
        StallRequests(self._workers, self._announcements, redact, self.rpc_handlers)
        self._health_filter = HealthFilter(self._controller.send)
        self._socket: WorkerSocket | None = None

    @property
    def joined(self) -> bool:
        """Whether the agent has a job, either from the controller or from the previous agent."""
        return self._spec is not None

    @property
    def can_drain(self) -> bool:
        """False while its workers run a script that has not chosen a mode."""
        started = self._announcements.newest is not None
        return self.joined and (started or all(map(self._workers.is_spare, self._workers.living())))

    @property
    def peer(self) -> str:
        """The address for other nodes. Empty until the agent is listening."""
        return self._peers.address

    async def run(self) -> None:
        """Serve until stopped, then remove all workers, sockets and shared-memory files (unless detached).

        Raises:
            ProtectionError: If the controller rejects the agent or stays unreachable.
            UsageError: If the configuration cannot be used on this node.
        """
        self._logs.thread.start()
        try:
            await self._adopt_previous()
            if NVLINK_LABEL not in self._labels:
                self._labels |= await nvlink_labels()
            await result_within(STARTUP_WAIT_S, cleanup.remove_stale)
            socket = await self._open_socket()
            await self._peers.open(self._controller.send)
            self._adoption.save(immediately=True)  # save the peer address
            self._detached = False
            self._undo_log.start()
            for work in (
                self._run_connection(),
                create_metrics_listener(
                    self._config,
                    self._workers,
                    self._announcements,
                    self._controller,
                    self._peers.mirrors.store.usage,
                ).run(),
                self._sampler.run(),
                self._files.run(socket),
                self._kept_inputs.run(),
                self._poll_logs(),
                self._diagnostics.log_indexer.run(),
                watch_health(self._config.health, self._health_filter.submit),
                self._controller.fail_after_outage(self._config.controller_timeout_s, self._completed_steps),
                self._follower.run(),
                self._remove_leftovers(),
            ):
                self._tasks.spawn(work)
            await self._tasks.wait_ended()
        finally:
            await self._leave()
        self._tasks.raise_failure()

    async def _open_socket(self) -> WorkerSocket:
        try:
            await result_within(STARTUP_WAIT_S, RunDirectory(self._config.run_dir).make_root)
        except OSError as error:
            # The directory is also made with each log, so an outage or a full disk may pass.
            if not self.joined and error.errno not in TRANSIENT_ERRNOS:
                raise RunDirectory(self._config.run_dir).unwritable(error.strerror) from None
        try:
            path = await asyncio.to_thread(self._dirs.make_sockets) / SOCKET_NAME
            self._socket = WorkerSocket(path, self._config.token, self._worker_service, self._store)
            await self._socket.open()
        except OSError as error:
            raise UsageError(f"the agent of {self._config.node} cannot start: {error}") from None
        return self._socket

    def detach(self) -> None:
        """Exit and leave the workers training for the next agent to adopt, as in an upgrade."""
        assert not self._config.embedded, "an embedded agent cannot detach: its workers exit with its process"
        self._detached = True
        self._tasks.end()

    # ---- adoption after an agent restart ----

    async def _adopt_previous(self) -> None:
        """Adopt the workers of this node's previous agent, if any. Raises UsageError."""
        self._detached = True  # if adoption fails, keep the workers for the next attempt
        found = await self._adoption.adopt_previous()
        self._detached = found is not None
        if found is None:
            return
        self._dirs.adopt_previous(found.segment_dir, found.socket.parent)
        self._peers.prefer_address(found.peer)
        self._begin(found.spec)
        if self._announcements.gpus is not None:  # the health sources start before the controller answers
            self._assign_gpus(self._announcements.gpus)
        self._store.announce(self._announcements.generation or 0)
        for worker in self._workers.living():
            self._console_router.adopt(worker)
        await self._adoption.kill_orphans(found.segment_dir, STARTUP_WAIT_S)

    def _begin(self, spec: JobSpec) -> None:
        """Configure all components for the job. The segment directory must exist. Raises OSError or
        ValueError.
        """
        config, segments, sockets = self._config, self._dirs.segments, self._dirs.sockets
        assert segments is not None and sockets is not None
        self._dirs.keep_segments(lambda: [path.name for worker in self._workers for path in worker.files])

        def write_files() -> None:
            self._files.restore()
            self._adoption.begin(spec, segments, sockets / SOCKET_NAME)

        repeat_if_removed(write_files)
        self._spec = self._worker_service.spec = spec
        self._sampler.set_hang_timeout(spec.hang_timeout_s)
        self._health_filter.judged_above = spec.judged_above
        self._backfill.begin(segments, spec.fill_grace_s, guarded=config.embedded)
        self._peers.world_size = self._store.world_size = spec.world_size
        self._checkpoints.begin(spec)
        self._diagnostics.redactor.learn(spec.env, spec.args)
        self._logs.spool_in(segments)
        self._console_router.open(spec, self._logs.run_dir, self._diagnostics.redactor)
        if config.embedded:
            self._guarding = self._tasks.spawn(asyncio.to_thread(self._dirs.guard), wanted=True)

    async def _poll_logs(self) -> None:
        while True:
            await tick(LOG_POLL_INTERVAL_S)
            self._logs.trim_spools()
            if self._logs.thread.is_idle:
                self._logs.thread.run(self._logs.move_spooled_output)
                self._diagnostics.log_indexer.poll(may_defer=True)
                self._logs.thread.run(self._console_router.poll)

    # ---- controller messages ----

    def expect_remote_controller(self) -> None:
        """Apply the user's isolation timeout from now on, because the controller is in another process."""
        self._controller.outage_limit_s = self._config.isolation_timeout_s

    def _follow_controller(self, url: str) -> None:
        self._controller.move(url)
        if self._config.on_failover is not None:
            self._config.on_failover(url)

    def _completed_steps(self) -> int:
        return sum(worker.segment.step for worker in self._workers.living())

    async def _run_connection(self) -> None:
        try:
            await self._controller.run()
        except ProtocolMismatchError as error:
            living = [str(worker.number) for worker in self._workers.living()]
            if not living:
                raise
            self._detached = True  # an agent with a matching protocol version can adopt them
            raise ProtectionError(f"{error}; workers {', '.join(living)} are left running") from None

    def _hello(self) -> AgentHello:
        return AgentHello(
            version=PROTOCOL_VERSION,
            node=self._config.node,
            slots=self._config.slots,
            pid=os.getpid(),
            instance=process_instance(),
            control_address=self._config.control_address,
            advertise=self._config.advertise,
            labels=self._labels,
            peer=self._peers.address,
            fills=self._backfill.reported_runs,
            mirrors=tuple(self._peers.mirrors.store.usage()),
            job="" if self._spec is None else self._spec.job,
            **self._workers.hello_fields(self._controller.unsent_exits | self._held_exits.keys()),
        )

    def _on_welcome(self, welcome: AgentWelcome) -> None:
        self._update_intervals(welcome.progress_s)
        if self._spec is None:
            self._join(welcome.spec)
            return
        if welcome.job != self._spec.job:
            raise WireError(
                f"this agent belongs to job {self._spec.job}, but the controller runs job {welcome.job}"
            )
        self._backfill.resend()
        self.draining.resend(self._config.node)
        for event in self._resend.pending(self._announcements.generation):
            self._controller.send(event)

    def _join(self, spec: JobSpec) -> None:
        """Join the job described in the controller's first message."""
        config = self._config
        spec = config.apply_overrides(spec)
        try:
            self._dirs.make_segments(spec.job, config.node)
            self._begin(spec)
            size = f"{'up to ' if spec.min_nodes else ''}{spec.world_size} ranks"
            self._notify(f"{config.node} joined job {spec.job}, which has {size}", "info")
            if warning := open_files_warning(config.node, spec.world_size):
                log.warning("%s", warning)
        except (OSError, ValueError) as error:
            self._tasks.end(UsageError(f"cannot create the workers' shared memory: {error}"))

    async def _execute(self, action: Any) -> None:
        """The next action waits for this one, so it must be quick."""
        if isinstance(action, _NEED_FILES):
            self._files.restore()
        match action:
            case StartWorker():
                if action.node == self._config.node:
                    self._start(action)
            case StandBy():
                self._announcements.stand_by(action)
                self._adoption.save()
                self._console_router.hide(action.worker)
                self._workers.send_to(action.worker, action)
            case _ if isinstance(action, act.FOR_ONE_WORKER):
                self._workers.send_to(action.worker, action)
            case Announce() | AnnounceChange():
                await self._announce(self._announcements.expand(action))
            case act.SetProtected():
                self._announcements.protection = action
                for living in self._workers.living():
                    self._workers.send_to(living.number, action)
            case act.SweepMirrors():
                self._peers.mirrors.progress = action
            case act.AssignGpus():
                self._assign_gpus(action)
            case Release():
                for number in action.workers:
                    self._announcements.release(number)
                    self._workers.send_to(number, action)
                self._adoption.save()
            case KillWorker() if self._workers.cancel_start(action.worker):
                self._controller.send(WorkerExited(worker=action.worker, status=-signal.SIGTERM))
            case KillWorker():
                worker = self._workers.get(action.worker)
                if worker is not None and worker.alive:
                    if action.is_hung:
                        self._suspects.dump_hung(worker, action.reason)
                    self._diagnostics.about_to_kill(worker, action.reason)
                    self._tasks.spawn(self._kill(worker, action))
            case _ if isinstance(action, act.FOR_BACKFILL_JOBS):
                self._backfill.execute(action)
            case _ if isinstance(action, act.FOR_CHECKPOINT_SERVICE):
                self._checkpoints.execute(action)
            case act.SaveFromMemory():
                if self._spec is not None and (newest := self._announcements.newest) is not None:
                    self._tasks.spawn(self._memory_writer.serve(action, self._spec, newest))
            case Probe():
                self._peers.probe(action, self._controller.send)
            case Ask():
                self._tasks.spawn(self.rpc_handlers.serve(action, self._controller.send))
            case AgentWelcome():
                self._update_intervals(action.progress_s)
            case Stop():
                self.ended = action
                self._follower.resign(over=True)
                self._stop(action.hard)
            case _:
                raise WireError(f"{type(action).__name__} is not a valid action for an agent")

    def _assign_gpus(self, action: act.AssignGpus) -> None:
        self._announcements.gpus = action
        for worker in self._workers.living():
            self._workers.send_to(worker.number, action)
        visible = visible_devices(os.environ.get("CUDA_VISIBLE_DEVICES"))
        names = tuple(gpu_name(gpu, visible) for gpu in action.gpus)
        self._backfill.slot_gpus = names
        if self._config.health is not None:
            self._config.health.use_gpus(names)
        self._adoption.save()

    def _update_intervals(self, progress_s: float) -> None:
        self._sampler.set_progress_interval(progress_s)
        self._health_filter.set_progress_interval(progress_s)

    def _start(self, action: StartWorker) -> None:
        segments = self._dirs.segments
        if self._spec is None or segments is None or self._socket is None or self._stopping:
            return
        if self._workers.is_starting(action.worker):
            return
        spec = replace(self._spec, world_size=action.world_size or self._spec.world_size)
        starting = self._tasks.spawn(self._start_worker(action, spec, segments, self._socket.path))
        self._workers.expect_start(action.worker, starting)

    async def _start_worker(self, action: StartWorker, spec: JobSpec, segments: Path, socket: Path) -> None:
        if self._guarding is not None:
            await asyncio.wait([self._guarding])
        while self._workers.is_starting(action.worker):
            try:
                if self._files.restore():
                    if worker := await self._workers.start(action, spec, segments, socket):
                        self._started(worker, action)
                    return
            except (UsageError, OSError) as error:
                # Without the directory, a cleanup is still running.
                if os.path.isdir(segments) and self._workers.cancel_start(action.worker):
                    self._report_failed_start(action.worker, error)
                    return
            await asyncio.sleep(CHECK_INTERVAL_S)

    def _report_failed_start(self, worker: int, error: UsageError | OSError) -> None:
        if (
            isinstance(error, OSError)
            and error.errno in STORAGE_ERRNOS
            and self._announcements.newest is not None
        ):
            self._controller.send(StorageFailed(worker=worker, summary=str(error)))
        self._controller.send(UsageRejected(worker=worker, message=str(error)))
        self._controller.send(WorkerExited(worker=worker, status=CANNOT_RUN_STATUS))

    def _started(self, worker: WorkerProcess, action: StartWorker) -> None:
        self._notify(f"worker {action.worker} started on slot {action.slot}: {action.reason}", "info")
        self._adoption.save(immediately=True)
        self._console_router.follow(worker, action.rank, warms_up=action.bootstrap == "spare")

    async def _announce(self, announce: Announce) -> None:
        if announce.generation.number >= (self._announcements.generation or 0):
            for worker in self._workers.living():
                self._console_router.announced(worker.number, announce)
        self._diagnostics.announced(announce)
        await self._logs.thread.catch_up()  # so that each line is shown with the rank that has written it
        if not self._announcements.accept(announce):
            return
        self._store.announce(announce.generation.number)
        self._peers.announce(announce)
        for worker in self._workers.living():
            message = self._announcements.announcement_for(worker.number)
            if worker.link is not None and message is not None:
                worker.link.send(message)
        self._workers.drop_superseded()
        self._adoption.save()

    def _report(self, event: Event) -> None:
        """Forward a worker's event to the controller, and keep it for resending after a reconnect."""
        if isinstance(event, WorkerFinished):
            self._sampler.report_overhead()
        self._resend.record(event)
        self._controller.send(event)

    def _on_hello(self, worker: int) -> None:
        self._adoption.save()
        self._console_router.on_hello(worker)

    def _suspect(self, worker: WorkerProcess, suspicion: Suspicion) -> None:
        self._tasks.spawn(self._suspects.report(worker, suspicion))

    # ---- worker exit ----

    def _worker_exited(self, worker: WorkerProcess, event: WorkerExited) -> None:
        worker.last_exit = event
        # Later, workers report their own errors, and no recovery should wait for this disk.
        is_early = self._announcements.newest is None and not self._stopping
        if self._held_exits or (is_early and (event.status or 0) > 0):
            earlier = list(self._held_exits.values())
            self._held_exits[worker.number] = self._tasks.spawn(self._report_early_exit(event, earlier))
        else:
            self._controller.send(event)
        failed = event.status not in (0, EXIT_RESTART_IN_PLACE) and not self._stopping
        expected = worker.killed_on_purpose or self._announcements.exit_expected(worker.number)
        if failed and not expected and not (event.gone and worker.dying):
            self._tasks.spawn(self._diagnostics.record_death(worker, event), wanted=True)
        if not event.gone:
            return
        self._logs.thread.run(self._logs.move_spooled_output)
        self._diagnostics.ended(worker.number, event.status)
        self._notify(f"worker {worker.number} {describe_status(event.status, event.oom_killed)}", "info")
        if worker.process.leftovers:
            log.warning(
                "worker %s has left processes that survive SIGKILL (PID %s): "
                "slot %s is used again, although they may hold memory of its GPU",
                worker.number,
                ", ".join(map(str, worker.process.leftovers)),
                worker.slot,
            )
        self._resend.ended(worker.number)
        self._adoption.save()
        self._console_router.ended(worker.number, failed=failed)

    async def _report_early_exit(self, event: WorkerExited, earlier: list[asyncio.Task[None]]) -> None:
        """Add the error in the worker's log. Exits keep their order, because the first one is blamed."""
        if (event.status or 0) > 0:
            read = partial(machine_error_in, log_path(self._logs.run_dir, event.worker, "stderr"))
            with contextlib.suppress(OSError):
                event = replace(event, machine_error=await self._logs.thread.call(read, LAST_LINES_WAIT_S))
        if earlier:
            await asyncio.wait(earlier)
        self._controller.send(event)
        if self._held_exits[event.worker] is asyncio.current_task():
            del self._held_exits[event.worker]

    async def _remove_leftovers(self) -> None:
        """Poll, because the agent does not see the exits of drills and of its workers' children."""
        while True:
            await tick(stale_locks.SWEEP_INTERVAL_S)
            if (segments := self._dirs.segments) is None:
                continue
            await asyncio.to_thread(cleanup.remove_semaphores, segments, only_of_dead=True)
            if stale_locks.notes_of_dead(segments):
                await asyncio.to_thread(stale_locks.sweep, segments)

    # ---- shutdown ----

    def drain(self, reason: str, grace_s: float) -> None:
        """Wait up to `grace_s` seconds for this node's ranks to migrate, then leave the job."""
        self._checkpoints.draining(reason)
        self._tasks.spawn(self.draining.run(self._config.node, reason, grace_s))

    def leave(self, reason: str, *, hard: bool = False, forward: signal.Signals | None = None) -> None:
        """Leave the job permanently and stop this node's workers with `forward` (SIGTERM by default).

        If the job saves checkpoints and is stopping as a whole, the node stays until it has saved.
        """
        needed = self._checkpoints.staying or self._may_hold_state()
        if self._checkpoints.enabled and needed and not hard and self._stopping is None:
            self._tasks.spawn(self._leave_after_checkpoint(reason, forward))
        else:
            self._leave_now(reason, hard, forward)

    def _may_hold_state(self) -> bool:
        """Return whether a last save may need this node: for a rank, a dead rank's snapshot, or a mirror."""
        newest = self._announcements.newest
        members = () if newest is None else newest.generation.members
        return bool(self._peers.mirrors.store.usage()) or any(
            worker.number in members or self._announcements.why_fenced(worker.number) is not None
            for worker in self._workers
        )

    async def _leave_after_checkpoint(self, reason: str, forward: signal.Signals | None) -> None:
        await self._checkpoints.before_leaving(reason)
        self._leave_now(reason, False, forward)

    def _leave_now(self, reason: str, hard: bool, forward: signal.Signals | None) -> None:
        """Stop the workers, and notify the controller.

        The controller is normally notified first, so that it replaces the ranks immediately. If the script
        handles the signal, the controller is notified last, because recovery would abort the collectives of a
        checkpoint.
        """
        ranks = [worker for worker in self._workers.living() if not self._workers.is_spare(worker)]
        handled = any(worker.process.signalled for worker in ranks)
        if forward is not None and forward != signal.SIGINT:  # Python always has a handler for SIGINT
            handled = handled or any(w.link is None or procfs.catches(w.pid, forward) for w in ranks)
        if self._stopping is None:
            self._leaving = reason
        if hard or not handled:
            self._announce_leave()
        self._stop(hard, forward or signal.SIGTERM, self._config.signal_grace_s if handled else None)

    def _announce_leave(self) -> None:
        reason, self._leaving = self._leaving, None
        if reason is not None and self.ended is None:
            self._follower.resign(over=False)
            self._controller.leave(reason)

    async def _kill(self, worker: WorkerProcess, action: KillWorker) -> None:
        if action.grace_s > 0:
            worker.killed_on_purpose = True  # it may fail meanwhile, when a peer gets its signal first
            await self._forward(worker, _signal_by_name(action.signal), action.grace_s)
        await self._suspects.kill(worker, action)

    async def _forward(self, worker: WorkerProcess, number: int, grace_s: float) -> None:
        # A worker with a handler waits when it exits. A pause could block it on its GPU, where no handler runs.
        if not procfs.catches(worker.pid, number):
            await self._workers.await_standstill(worker, f"gets {signal.Signals(number).name}")
        if not worker.alive:
            return
        wrapper = self._spec is not None and self._spec.launch == "program"
        if self._checkpoints.enabled:
            self._workers.send_to(
                worker.number, act.DeliverSignal(worker=worker.number, signal=signal.Signals(number).name)
            )
        self._workers.forward(worker, number, grace_s, wrapper=wrapper)

    def _stop(self, hard: bool, number: int = signal.SIGTERM, grace_s: float | None = None) -> None:
        if hard:
            self._workers.kill_all()
        if self._stopping is None:
            grace_s = self._config.stop_grace_s if grace_s is None else grace_s
            self._stopping = self._tasks.spawn(self._end_all(0.0 if hard else grace_s, number))

    async def _end_all(self, grace_s: float, number: int) -> None:
        if grace_s > 0:
            await asyncio.gather(
                *(self._forward(worker, number, grace_s) for worker in self._workers.living())
            )
        await asyncio.gather(self._workers.end_all(grace_s), self._backfill.end_all(grace_s))
        self._announce_leave()
        await self._controller.flush(FLUSH_TIMEOUT_S)
        self._tasks.end()

    async def _close_undo_log(self) -> None:
        with contextlib.suppress(RuntimeError):  # no thread can start
            await asyncio.to_thread(self._undo_log.close, is_final=not self._detached)

    async def _leave(self) -> None:
        if not self._detached:
            self._workers.kill_all()
            await asyncio.gather(self._workers.end_all(), self._backfill.end_all())
            await self._tasks.finish(DUMP_TIMEOUT_S)
        await asyncio.gather(self._checkpoints.close(), self._directories.close(), self._close_undo_log())
        self._suspects.close()
        await self._tasks.cancel()
        self._dirs.stop_restoring()
        await self._peers.close()
        if self._config.prober is not None:
            await self._config.prober.close()
        if self._socket is not None:
            await self._socket.close()
        if self._detached:
            self._adoption.stop_saving()
            self._workers.release()
        self._logs.thread.run(self._logs.move_spooled_output)
        self._diagnostics.log_indexer.poll()
        if not await self._logs.thread.finish(LAST_LINES_WAIT_S):
            log.warning("the workers' last lines are not shown: %s does not respond", self._logs.run_dir)
        close = self._workers.close if self._detached else partial(self._dirs.clean_up, self._workers.close)
        try:
            await asyncio.wait_for(asyncio.to_thread(close), CLEANUP_WAIT_S)
        except TimeoutError:
            log.warning(
                "the cleanup has not finished within %g s, so %s may remain",
                CLEANUP_WAIT_S,
                self._dirs.segments,
            )
        self._adoption.close()
