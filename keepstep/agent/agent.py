"""The asyncio driver that connects the controller to one node's worker processes.

The agent makes no decisions about the job. It executes the controller's actions in order and reports events
back. `Agent(AgentConfig(...)).run()` returns when the controller stops the job or stays unreachable for too
long. If a standalone agent is killed, its workers keep training and the next agent of the same run adopts
them.
"""

from __future__ import annotations

import asyncio
import os
import signal
from typing import Any

from keepstep.agent.config import AgentConfig
from keepstep.agent.control.client import AnotherProtocolError, ControllerConnection
from keepstep.agent.control.failover import DeputyDesk
from keepstep.agent.control.outbox import Said
from keepstep.agent.control.rpc import Questions
from keepstep.agent.diagnostics.incident_dump import Witness
from keepstep.agent.draining import Draining
from keepstep.agent.logs.console import Shown
from keepstep.agent.metrics import metrics_of
from keepstep.agent.peers.bandwidth import Measuring
from keepstep.agent.peers.service import Peers
from keepstep.agent.peers.store import GenerationStore
from keepstep.agent.tasks import Tasks
from keepstep.agent.watchdog.health import News, watch_health
from keepstep.agent.watchdog.sampler import Vitals
from keepstep.agent.watchdog.suspects import Suspects
from keepstep.agent.workers import cleanup, procfs
from keepstep.agent.workers.adoption import Succession
from keepstep.agent.workers.backfill import Fills
from keepstep.agent.workers.membership import Announcements
from keepstep.agent.workers.pool import Worker, Workers
from keepstep.agent.workers.runtime_dirs import Folders
from keepstep.agent.workers.server import WorkerSocket
from keepstep.agent.workers.service import Desk
from keepstep.core import actions as act
from keepstep.core.actions import Announce, KillWorker, Probe, Release, StandBy, StartWorker
from keepstep.core.detection.hangs import Suspicion
from keepstep.core.events import Event, UsageRejected, WorkerExited
from keepstep.core.process_status import say_status
from keepstep.errors import ProtectionError, UsageError, WireError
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
NOTES_TIMEOUT_S = 2.0


def _signal_named(name: str) -> signal.Signals:
    return signal.Signals.__members__.get(name, signal.SIGTERM)


class Agent:
    """The agent of one node. Call `run` once, in the main thread's event loop."""

    def __init__(self, config: AgentConfig) -> None:
        self._config = config
        self._say = config.say or (lambda text, level: None)
        self._spec: JobSpec | None = None
        self._folders = Folders()
        self._tasks = Tasks()
        self._stopping: asyncio.Task[None] | None = None
        self._detached = False
        self._leaving: str | None = None  # the reason for leaving, until it is sent to the controller
        self._said = Said()
        self.ended: Stop | None = None  # the controller's message that ended the job

        run_dir = config.run_dir.absolute()
        self._announcements = Announcements()
        self._shown = Shown(config, self._announcements)
        self.questions = Questions()
        Measuring(config.advertise, config.tls).answer(self.questions)
        self._store = GenerationStore()
        self._workers = Workers(
            node=config.node,
            token=config.token,
            run_dir=run_dir,
            announcements=self._announcements,
            on_exit=self._worker_exited,
            cpus=config.cpus,
            tls=config.tls,
        )
        self._witness = Witness(config, self._workers, self._announcements, self.questions)
        self._controller = ControllerConnection(
            config.controller_url,
            self._hello,
            self._welcomed,
            self._carry_out,
            named=config.controller_named,
            tls=config.tls,
            say=self._say,
            patient=lambda: self._spec is not None,
        )
        self._peers = Peers(
            config, self._announcements, self._store, self._workers.page_of, self._workers.published
        )
        self._deputy = DeputyDesk(config, self._controller.away_s, self._controller.move)
        self._deputy.serve(self.questions, self._peers)
        self._desk = Desk(
            config.advertise,
            self._workers,
            self._announcements,
            self._peers,
            send=self._report,
            greeted=self._greeted,
        )
        self._succession = Succession(config, self._workers, self._announcements, self._peers)
        self._fills = Fills(run_dir, self._controller.send)
        self.draining = Draining(self._workers, self._announcements, self._controller.send, self.leave)
        self._suspects = Suspects(self._witness.evidence, self._workers.published, self._controller.send)
        self._vitals = Vitals(
            self._workers,
            self._announcements,
            node=config.node,
            send=self._controller.send,
            suspect=self._suspect,
            config=config.vitals,
        )
        self._news = News(self._controller.send)
        self._socket: WorkerSocket | None = None

    @property
    def joined(self) -> bool:
        """Whether the agent has a job, either from the controller or from the previous agent."""
        return self._spec is not None

    @property
    def can_drain(self) -> bool:
        """False while its workers run a script that has not called `keepstep.init()`."""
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
        try:
            self._take_over()
            cleanup.remove_stale()
            self._config.run_dir.mkdir(parents=True, exist_ok=True)
            path = self._folders.make_sockets() / SOCKET_NAME
            self._socket = WorkerSocket(path, self._config.token, self._desk, self._store)
            await self._socket.open()
            await self._peers.open(self._controller.send)
            self._succession.remember(at_once=True)  # save the peer address
            self._detached = False
            for work in (
                self._converse(),
                metrics_of(self._config, self._workers, self._announcements, self._controller).run(),
                self._vitals.run(),
                self._witness.log_times.run(),
                watch_health(self._config.health, self._news.pass_on),
                self._controller.miss(self._config.alone_s),
                self._deputy.run(),
            ):
                self._tasks.spawn(work)
            await self._tasks.until_over()
        finally:
            await self._leave()
        self._tasks.raise_failure()

    def detach(self) -> None:
        """Exit and leave the workers training for the next agent to adopt, as in an upgrade."""
        assert not self._config.embedded, "an embedded agent cannot detach: its workers exit with its process"
        self._detached = True
        self._tasks.end()

    # ---- adoption after an agent restart ----

    def _take_over(self) -> None:
        """Adopt the workers of this node's previous agent, if any. Raises UsageError."""
        self._detached = True  # if adoption fails, keep the workers for the next attempt
        found = self._succession.take_over()
        self._detached = found is not None
        if found is None:
            return
        self._folders.take_over(found.page_dir, found.socket.parent)
        self._peers.prefer(found.peer)
        self._begin(found.spec)
        self._store.announce(self._announcements.generation or 0)
        for worker in self._workers.living():
            self._shown.adopt(worker)

    def _begin(self, spec: JobSpec) -> None:
        """Configure all components for the job. The segment directory must exist. Raises OSError or
        ValueError.
        """
        config, pages, sockets = self._config, self._folders.pages, self._folders.sockets
        assert pages is not None and sockets is not None
        self._succession.begin(spec, pages, sockets / SOCKET_NAME)
        self._spec = self._desk.spec = spec
        self._vitals.set_hang_timeout(spec.hang_timeout_s)
        self._news.judged_above = spec.judged_above
        self._fills.begin(pages, spec.fill_grace_s, guarded=config.embedded)
        self._peers.world_size = spec.world_size
        self._witness.redactor.learn(spec.env)
        console = self._shown.open(spec, config.run_dir.absolute())
        if console is not None:
            self._tasks.spawn(console.run())
        if config.embedded:
            self._folders.guard()

    # ---- controller messages ----

    async def _converse(self) -> None:
        try:
            await self._controller.run()
        except AnotherProtocolError as error:
            living = [str(worker.number) for worker in self._workers.living()]
            if not living:
                raise
            self._detached = True  # an agent with a matching protocol version can adopt them
            raise ProtectionError(f"{error}; workers {', '.join(living)} are left running") from None

    def _hello(self) -> AgentHello:
        return AgentHello(
            version=PROTOCOL_VERSION,
            token=self._config.token,
            node=self._config.node,
            slots=self._config.slots,
            pid=os.getpid(),
            advertise=self._config.advertise,
            labels=self._config.labels,
            peer=self._peers.address,
            fills=self._fills.known,
            **self._workers.account(self._controller.unsent_exits),
        )

    def _welcomed(self, welcome: AgentWelcome) -> None:
        self._keep_pace(welcome.progress_s)
        if self._spec is None:
            self._settle(welcome.spec)
            return
        if welcome.job != self._spec.job:
            raise WireError(
                f"this agent belongs to job {self._spec.job}, but the controller runs job {welcome.job}"
            )
        self._fills.tell_again()
        self.draining.tell_again(self._config.node)
        for event in self._said.again(self._announcements.generation):
            self._controller.send(event)

    def _settle(self, spec: JobSpec) -> None:
        """Join the job described in the controller's first message."""
        config = self._config
        spec = config.settle(spec)
        try:
            self._folders.make_pages(spec.job, config.node)
            self._begin(spec)
            self._say(f"{config.node} joined job {spec.job} with {spec.world_size} ranks", "info")
        except (OSError, ValueError) as error:
            self._tasks.end(UsageError(f"cannot create the workers' shared memory: {error}"))

    def _carry_out(self, action: Any) -> None:
        match action:
            case StartWorker():
                if action.node == self._config.node:
                    self._start(action)
            case StandBy():
                self._announcements.stand_by(action)
                self._succession.remember()
                self._shown.hide(action.worker)
                self._workers.tell(action.worker, action)
            case _ if isinstance(action, act.FOR_ONE_WORKER):
                self._workers.tell(action.worker, action)
            case Announce() | AnnounceChange():
                self._announce(self._announcements.whole(action))
            case act.SetProtected():
                self._announcements.protection = action
                for living in self._workers.living():
                    self._workers.tell(living.number, action)
            case Release():
                for number in action.workers:
                    self._announcements.release(number)
                    self._workers.tell(number, action)
                self._succession.remember()
            case KillWorker() if self._workers.call_off(action.worker):
                self._controller.send(WorkerExited(worker=action.worker, status=-signal.SIGTERM))
            case KillWorker():
                worker = self._workers.get(action.worker)
                if worker is not None and worker.alive:
                    self._witness.about_to_kill(worker, action.reason)
                    if action.grace_s > 0:
                        self._forward(worker, _signal_named(action.signal), action.grace_s)
                    self._tasks.spawn(self._suspects.kill(worker, action))
            case _ if isinstance(action, act.FOR_FILL_JOBS):
                self._fills.carry_out(action)
            case Probe():
                self._peers.probe(action, self._controller.send)
            case Ask():
                self._tasks.spawn(self.questions.serve(action, self._controller.send))
            case AgentWelcome():
                self._keep_pace(action.progress_s)
            case Stop():
                self.ended = action
                self._deputy.resign(over=True)
                self._stop(action.hard)
            case _:
                raise WireError(f"{type(action).__name__} is not a valid action for an agent")

    def _keep_pace(self, progress_s: float) -> None:
        self._vitals.keep_pace(progress_s)
        self._news.keep_pace(progress_s)

    def _start(self, action: StartWorker) -> None:
        pages = self._folders.pages
        if self._spec is None or pages is None or self._socket is None or self._stopping:
            return
        if self._workers.postpone(action.worker, self._spec, pages, lambda: self._start(action)):
            return
        try:
            self._workers.start(
                action.worker,
                action.slot,
                self._spec,
                pages,
                self._socket.path,
                rank=action.rank,
                master_addr=action.master_addr,
                restart_count=action.restart_count,
            )
        except (UsageError, OSError) as error:
            self._controller.send(UsageRejected(worker=action.worker, message=str(error)))
            self._controller.send(WorkerExited(worker=action.worker, status=CANNOT_RUN_STATUS))
            return
        self._say(f"worker {action.worker} started on slot {action.slot}: {action.reason}", "info")
        self._succession.remember(at_once=True)
        self._shown.follow(action.worker, action.slot, action.rank)

    def _announce(self, announce: Announce) -> None:
        self._witness.announced(announce)
        if not self._announcements.accept(announce):
            return
        self._store.announce(announce.generation.number)
        self._peers.announce(announce)
        for worker in self._workers.living():
            news = self._announcements.news_for(worker.number)
            self._shown.announced(worker.number, announce)
            if worker.link is not None and news is not None:
                worker.link.send(news)
        self._workers.drop_superseded()
        self._succession.remember()

    def _report(self, event: Event) -> None:
        """Forward a worker's event to the controller, and keep it for resending after a reconnect."""
        self._said.note(event)
        self._controller.send(event)

    def _greeted(self, worker: int) -> None:
        self._succession.remember()
        self._shown.greeted(worker)

    def _suspect(self, worker: Worker, suspicion: Suspicion) -> None:
        self._tasks.spawn(self._suspects.report(worker, suspicion))

    # ---- worker exit ----

    def _worker_exited(self, worker: Worker, event: WorkerExited) -> None:
        self._controller.send(event)
        failed = event.status != 0 and not self._stopping
        expected = worker.killed_on_purpose or self._announcements.may_end(worker.number)
        if failed and not expected and not (event.gone and worker.dying):
            self._tasks.spawn(self._witness.note_death(worker, event), wanted=True)
        if not event.gone:
            return
        self._witness.ended(worker.number, event.status)
        self._say(f"worker {worker.number} {say_status(event.status, event.oom_killed)}", "info")
        self._said.ended(worker.number)
        self._succession.remember()
        # Report the exit first, then print the last lines. The job's Stop message cannot overtake them,
        # because it is handled by this same event loop.
        self._shown.ended(worker.number, failed=failed)

    # ---- shutdown ----

    def drain(self, reason: str, grace_s: float) -> None:
        """Wait up to `grace_s` seconds for this node's ranks to migrate, then leave the job."""
        self._tasks.spawn(self.draining.run(self._config.node, reason, grace_s))

    def leave(self, reason: str, *, hard: bool = False, forward: signal.Signals | None = None) -> None:
        """Leave the job permanently and stop this node's workers with `forward` (SIGTERM by default).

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
            self._deputy.resign(over=False)
            self._controller.leave(reason)

    def _forward(self, worker: Worker, number: int, grace_s: float) -> None:
        wrapper = self._spec is not None and self._spec.launch == "program"
        self._workers.forward(worker, number, grace_s, wrapper=wrapper)

    def _stop(self, hard: bool, number: int = signal.SIGTERM, grace_s: float | None = None) -> None:
        if hard:
            self._workers.kill_all()
        if self._stopping is None:
            grace_s = self._config.stop_grace_s if grace_s is None else grace_s
            self._stopping = self._tasks.spawn(self._end_all(0.0 if hard else grace_s, number))

    async def _end_all(self, grace_s: float, number: int) -> None:
        if grace_s > 0:
            for worker in self._workers.living():
                self._forward(worker, number, grace_s)
        await asyncio.gather(self._workers.end_all(grace_s), self._fills.end_all(grace_s))
        self._announce_leave()
        await self._controller.flush(FLUSH_TIMEOUT_S)
        self._tasks.end()

    async def _leave(self) -> None:
        if not self._detached:
            self._workers.kill_all()
            await asyncio.gather(self._workers.end_all(), self._fills.end_all())
            await self._tasks.finish(NOTES_TIMEOUT_S)
        self._suspects.close()
        await self._tasks.cancel()
        await self._peers.close()
        if self._socket is not None:
            await self._socket.close()
        if self._detached:
            self._succession.conclude()
            self._workers.release()
        else:
            await asyncio.to_thread(self._folders.tidy, self._workers.close)
        self._succession.close()
