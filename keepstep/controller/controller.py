"""The controller's event loop: receive an event, step the state machine and execute its actions in order.

All decisions are made by `keepstep.core.job.machine.JobMachine`. A single task steps it; agents, the API and
signal handlers only queue events. A ledger entry is durable before the actions that follow it are executed.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import logging
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from starlette.websockets import WebSocket

from keepstep import clock
from keepstep.controller.agents import connection as agent_connection
from keepstep.controller.agents.admission import Admission
from keepstep.controller.agents.batching import ReportBatcher
from keepstep.controller.agents.broadcast import Announcer
from keepstep.controller.agents.connection import AgentLink
from keepstep.controller.agents.heartbeats import Heartbeats
from keepstep.controller.agents.rpc import UnknownNodeError, ask_all
from keepstep.controller.diagnostics.bandwidth import run_link_measurement
from keepstep.controller.diagnostics.incidents import IncidentCollector
from keepstep.controller.diagnostics.log_collection import LogCollector
from keepstep.controller.diagnostics.stalls import StallDetector
from keepstep.controller.directories import DirectoryMonitor
from keepstep.controller.exclusions import ExclusionSync
from keepstep.controller.failover import FailoverConfig, Replicator, SupersededError
from keepstep.controller.health import HealthMonitor
from keepstep.controller.metrics import EventCounters, JobMetrics
from keepstep.controller.overhead import JobOverhead
from keepstep.controller.persistence import LedgerWriter
from keepstep.controller.preemption import PreemptionRunner
from keepstep.controller.shutdown import INTERNAL_ERROR_END, ShutdownCoordinator, crash_message
from keepstep.core import actions as act
from keepstep.core import events as evt
from keepstep.core.causes import EndCause
from keepstep.core.detection.heartbeats import DEFAULT_TIMEOUT_S
from keepstep.core.events import HealthSeen, PreemptionEvent
from keepstep.core.job.requests import Request
from keepstep.core.message import AgentEvent, WorkerEvent
from keepstep.core.policy.rules import Policy
from keepstep.inputs.redaction import Redactor
from keepstep.ledger import signing
from keepstep.ledger.exclusions import ExclusionRecord
from keepstep.ledger.incidents import IncidentIndex
from keepstep.ledger.status import live_status
from keepstep.ledger.store import Ledger
from keepstep.platforms.gpu_sharing import SHARED_GPUS_VARIABLE
from keepstep.wire.messages import AgentHello, Answer, JobSpec
from keepstep.wire.transport.auth import CONTROLLER, prove


class Machine(Protocol):
    """The part of `keepstep.core.job.machine.JobMachine` that the controller uses. Tests substitute their
    own.
    """

    def step(self, event: evt.Event, now_s: float) -> list[act.Action]: ...

    def next_deadline_s(self, now_s: float) -> float | None: ...

    def snapshot(self, most: int | None = None) -> dict[str, Any]: ...

    def replicas(self) -> dict[str, Any]: ...

    def rejection_reason(self, event: Request) -> str | None: ...

    def away(self) -> frozenset[str]: ...

    def unsaved_steps(self) -> int: ...

    def is_cut_short(self) -> bool: ...

    def machines_to_return(self) -> list[act.ReturnMachine]: ...


ACCEPT_S = 20.0  # allows for a slow ledger disk


class PendingRequests:
    """Delays API responses until the request is persisted. An earlier response could be lost in a controller
    crash.
    """

    def __init__(self) -> None:
        self._waiting: dict[int, asyncio.Event] = {}

    async def submit(self, event: evt.Event, put: Callable[[evt.Event], None]) -> str | None:
        """Queue a request and wait until it is processed. Return an error message on timeout."""
        done = self._waiting[id(event)] = asyncio.Event()
        put(event)
        try:
            await asyncio.wait_for(done.wait(), ACCEPT_S)
        except TimeoutError:
            return (
                f"the controller did not process the request within {ACCEPT_S:.0f} s: check `keepstep "
                "status`, then retry"
            )
        finally:
            del self._waiting[id(event)]
        return None

    def on_processed(self, event: object) -> None:
        """Wake the caller that waits for this event, if there is one."""
        if (done := self._waiting.get(id(event))) is not None:
            done.set()


log = logging.getLogger("keepstep.controller")

MAX_REPORTS_PER_COMMIT = 64
MAX_WAITING_EVENTS = 10_000
YIELD_AFTER = 32  # consecutive events
DIAGNOSTICS_TIMEOUT_S = 4.0

_WorkerReport = WorkerEvent | evt.WorkerExited
SUPERSEDED = 75  # EX_TEMPFAIL in sysexits.h


class Controller:
    """The controller of one job. `run` returns the job's exit code.

    Args:
        log_line: Called as `log_line(text, level)` to log a line for the user.
        log_decision: Takes the state machine's lines. By default, `log_line` gets their full text.
        heartbeat_timeout_s: Time without a message after which an agent is reported as missing heartbeats.
        outlived: Whether agents and training continue if this controller crashes, so that another
            controller can resume from the ledger. Otherwise the job ends with the controller.
        checks_directories: Whether the agents are asked to try the checkpoint and run directories.
    """

    def __init__(
        self,
        *,
        machine: Machine,
        spec: JobSpec,
        token: str,
        ledger: Ledger,
        log_line: Callable[[str, str], None],
        log_decision: Callable[[act.Log], None] | None = None,
        heartbeat_timeout_s: float = DEFAULT_TIMEOUT_S,
        workers_may_outlive: bool = False,
        policy: Policy | None = None,
        succession: FailoverConfig | None = None,
        exclusions_dir: Path | None = None,
        checks_directories: bool = False,
    ) -> None:
        self.token = token
        self.spec = spec
        self._redactor = Redactor(token)
        self._redactor.learn({**os.environ, **spec.env}, spec.args)
        self.run_dir = ledger.path.parent
        self.incidents = IncidentIndex()
        self.health = HealthMonitor(
            policy or Policy(),
            partial(machine.snapshot, 0),
            self._put,
            shares_gpus=SHARED_GPUS_VARIABLE in spec.env,
        )
        self._machine, self._ledger, self._log_line = machine, ledger, log_line
        self._log_decision = log_decision or (lambda line: self._log_line(line.text, line.level))
        self._outlived, self._abandoned = workers_may_outlive, False
        self._events: asyncio.Queue[evt.Event | act.Persist] = asyncio.Queue(MAX_WAITING_EVENTS)
        self._consecutive = 0
        # Raised by the event loop task itself.
        self._internal_events: collections.deque[evt.Event | act.Persist] = collections.deque()
        self._links: dict[str, AgentLink] = {}
        self._heartbeats = Heartbeats(self._links, spec, self._put, heartbeat_timeout_s)
        self._requests = PendingRequests()
        self._places: dict[int, tuple[str, int]] = {}  # worker -> node, slot
        self._admission = Admission(spec.job, spec.world_size, self._places, log_line)
        self._announcer = Announcer()
        self._batcher = ReportBatcher(self._events, lambda: len(self._links))
        self._counters = EventCounters()
        self.overhead = JobOverhead(lambda: machine.snapshot(0).get("protection_mode"), log_line)
        self.metrics = JobMetrics(
            job=spec.job,
            mode=spec.mode,
            counters=self._counters,
            ledger=ledger,
            snapshot=partial(machine.snapshot, 0),
            incidents=self.incidents.all,
            agents=self._agent_counts,
            overhead=self.overhead.body,
            directory_problems=self._directory_problems,
        )
        self._end: act.EndJob | None = None
        self.preemption: PreemptionRunner | None = None  # set if preemption is configured
        self.node_requests: list[dict[str, str]] = []  # set by the scheduler's side, for the status
        self._exclusions = (
            None
            if exclusions_dir is None
            else ExclusionSync(ExclusionRecord(exclusions_dir), spec.job, self._put, log_line)
        )
        self._measurements: set[asyncio.Task[None]] = set()
        self._shutdown = ShutdownCoordinator(self._links, machine.away)
        self._ask_all = partial(ask_all, self._links)
        self.replicator = Replicator(
            ledger, self._ask_all, succession, links=self._links, note=self.note, log_line=log_line
        )
        self._writer = LedgerWriter(
            ledger, self.incidents, self._counters, self.replicator, log_line, self._internal_events.append
        )
        self._log_collector = LogCollector(self.run_dir, self._ask_all, partial(machine.snapshot, 0))
        self._incident_collector = IncidentCollector(
            ask_all=self._ask_all, nodes=lambda: self.nodes, note=self.note, log_line=log_line
        )
        self._directories: DirectoryMonitor | None = None
        if checks_directories:
            self._directories = DirectoryMonitor(
                run_dir=self.run_dir,
                ask_all=self._ask_all,
                nodes=lambda: self.nodes,
                snapshot=partial(machine.snapshot, 0),
                log_line=log_line,
            )
        self._stall_detector = StallDetector(
            ask_all=self._ask_all,
            nodes=lambda: self.nodes,
            log_line=log_line,
            abort=lambda reason: self.request_stop(refusal=reason),
            fail=self._put,
            hang_timeout_s=spec.hang_timeout_s,
            collective_timeout_s=spec.timeouts.get("collective"),
            snapshot=partial(machine.snapshot, 0),
        )
        entries = ledger.entries()
        for entry in entries:
            self._replay_entry(entry.kind, entry.value(), entry.time_s)
        self._resumed = bool(entries)
        self._started_s = entries[0].time_s if entries else time.time()

    def _replay_entry(self, kind: str, body: Mapping[str, Any], time_s: float) -> None:
        """Replay one ledger entry written by a previous controller."""
        self.incidents.add(kind, body, time_s)
        self._incident_collector.resume(kind, body)
        if kind == "note" and body.get("about") == "worker":
            self._places[int(body["worker"])] = (str(body["node"]), int(body["slot"]))

    # ---- public interface -------------------------------------------------------------------------

    def status(self, most: int | None = None) -> dict[str, Any]:
        """Return the job status (see `live_status`). If `most` is set, list at most that many ranks, outliers
        first.
        """
        snapshot = self._machine.snapshot(most)
        status = live_status(snapshot, self.incidents, mode=self.spec.mode, started_s=self._started_s)
        responding = {node["node"] for node in snapshot["nodes"] if node["state"] == "connected"}
        return {
            **status,
            "deputies": [name for name in self.replicator.quorum.established_followers if name in responding],
            "exclusions": [] if self._exclusions is None else self._exclusions.rows(),
            "node_requests": self.node_requests,
            "overhead": self.overhead.body(),
            "directory_problems": self._directory_problems(),
        }

    def _directory_problems(self) -> list[dict[str, Any]]:
        return [] if self._directories is None else self._directories.rows()

    @property
    def final_step(self) -> int:
        """The number of steps with which training has finished, or 0."""
        return int(self._machine.snapshot(0)["final_step"])

    @property
    def unsaved_steps(self) -> int:
        """The committed steps that no checkpoint held when the job ended."""
        return self._machine.unsaved_steps()

    @property
    def ended(self) -> bool:
        """Whether the job has ended, so that only the shutdown remains."""
        return self._end is not None

    def replicas(self) -> dict[str, Any]:
        """Return the number and location of live replicas for each part of the state."""
        return {"job": self.spec.job, **self._machine.replicas()}

    def _agent_counts(self) -> tuple[int, int]:
        """Return the number of connected agents and the total count of late heartbeats."""
        return len(self.nodes), sum(link.late for link in self._links.values())

    def slot_of(self, worker: int) -> int | None:
        """Return the slot on which a worker was started."""
        return self._places.get(worker, (None, None))[1]

    def request_stop(
        self,
        signal_name: str = "",
        *,
        hard: bool = False,
        refusal: str = "",
        reason: str = "",
        cause: EndCause | None = None,
    ) -> None:
        """Stop the job gracefully, or immediately if `hard` is set or it is already stopping. See
        `StopRequested`.
        """
        if hard:
            self._shutdown.hard.set()
        if self._end is not None:
            return
        self.replicator.release()
        self._put(
            evt.StopRequested(signal=signal_name, hard=hard, refusal=refusal, reason=reason, cause=cause)
        )

    async def request(self, event: Request) -> str | None:
        """Submit a user request and wait until it is in the ledger. Return the reason if it is rejected."""
        return self._machine.rejection_reason(event) or await self._requests.submit(event, self._put)

    async def catch_up(self) -> None:
        """If several events are queued, wait until they are processed, for at most `ACCEPT_S`."""
        if self._events.qsize() > 1 and not self.ended:
            await self._requests.submit(evt.Ticked(), self._put)

    def report(self, event: PreemptionEvent | evt.NetworkRated | evt.AgentDisconnected) -> None:
        """Queue the result of a preemption action, of a window of the fleet monitor, or of a launcher's probe."""
        self._put(event)

    def lose_agent(self, node: str, reason: str, since_s: float | None = None) -> None:
        """Report that an embedded agent has exited, possibly long ago, so that the job does not wait for it."""
        self._put(evt.AgentLost(node=node, reason=reason, first_evidence_s=since_s))

    async def ask(self, node: str, what: str, about: Mapping[str, Any], timeout_s: float) -> Answer:
        """Send a request to one node's agent. Never raises; check `Answer.ok`."""
        return (await self._ask_all((node,), what, about, timeout_s))[0]

    def require_node(self, node: str) -> None:
        """Raise UnknownNodeError if no agent has ever joined under this name."""
        if node not in self._links:
            raise UnknownNodeError(node)

    @property
    def nodes(self) -> tuple[str, ...]:
        """The nodes whose agents are currently connected."""
        return tuple(node for node, link in self._links.items() if link.connected)

    async def serve_agent(self, socket: WebSocket) -> None:
        """Handle one agent's WebSocket connection to `/agent`."""
        hello = await agent_connection.authenticate(socket, self.token)
        if hello is None:
            return
        if self._end is None and not await self._admission.admit(hello, self._links.get(hello.node), socket):
            return
        too_late = self._abandoned or hello.node not in self._shutdown.awaited()
        if self._end is not None and too_late:  # the job may have ended during admission
            await agent_connection.close_with_reason(
                socket,
                *(agent_connection.CLOSE_TRY_LATER if self._abandoned else agent_connection.CLOSE_JOB_ENDED),
            )
            return
        link = self._admit(hello)
        self.replicator.on_agent_joined(hello, socket.scope)
        connection = link.connection
        leave_reason: str | None = None
        try:
            await self._events.put(agent_connection.joined_event(hello))
            welcome = replace(
                self._heartbeats.welcome(link), proof=prove(self.token, hello.challenge, CONTROLLER)
            )
            leave_reason = await agent_connection.serve_connection(
                socket, link, welcome, self._on_agent_event
            )
        finally:
            if link.connection == connection:  # otherwise a newer connection has replaced it
                self._on_disconnected(link, leave_reason)

    # ---- event loop -------------------------------------------------------------------------------

    async def run(self) -> int:
        """Step the state machine until the job ends, then shut down the agents. Return the exit code."""
        tasks = [
            asyncio.create_task(item.run())
            for item in (self._heartbeats, self.replicator, self._directories, self._exclusions)
            if item
        ]
        try:
            if self._resumed:
                self._incident_collector.collect_inherited()
                await self._step(evt.Ticked())
            while self._end is None:
                event = await self._next_event()
                if isinstance(event, act.Persist):
                    await self._writer.write([event])  # a controller note, which bypasses the state machine
                else:
                    await self._step(event)
            return self._end.exit_code
        except SupersededError as reason:
            self._end, self._abandoned = act.EndJob(exit_code=SUPERSEDED, reason=str(reason)), True
            self._log_line(f"{reason}: this controller is exiting", "error")
            self._shutdown.hard.set()
            return SUPERSEDED
        except Exception:
            log.exception("internal error in the controller")
            self._end, self._abandoned = INTERNAL_ERROR_END, self._outlived
            self._log_line(crash_message(self._outlived), "error")
            if not self._outlived:
                self.incidents.ended(
                    {"exit_code": INTERNAL_ERROR_END.exit_code, "reason": INTERNAL_ERROR_END.reason}
                )
            self._shutdown.hard.set()
            return INTERNAL_ERROR_END.exit_code
        finally:
            self._stall_detector.close()
            self.replicator.release()
            for task in tasks:
                task.cancel()
            if self._exclusions is not None:
                await self._exclusions.close()
            await self._finish_diagnostics()
            if not self._abandoned:
                await self._shutdown.stop_agents(self._end)
                if self.preemption is not None:
                    await self.preemption.return_machines(
                        self._machine.machines_to_return(), self._log_line, self._writer.write
                    )
            for task in self._measurements:
                task.cancel()
            await self._writer.close(self._shutdown.hard)

    async def _next_event(self) -> evt.Event | act.Persist:
        if self._internal_events:
            return self._internal_events.popleft()
        if not self._events.empty():  # the state machine checks its deadlines on every event
            self._consecutive += 1
            if self._consecutive % YIELD_AFTER == 0:
                await asyncio.sleep(0)  # let the network tasks run
            return self._events.get_nowait()
        now_s = clock.running_s()
        deadline_s = self._machine.next_deadline_s(now_s)
        if deadline_s is None:
            return await self._events.get()
        if deadline_s <= now_s:
            return evt.Ticked()
        alarm = asyncio.get_running_loop().call_later(deadline_s - now_s, self._put, evt.Ticked())
        try:
            return await self._events.get()
        finally:
            alarm.cancel()

    async def _step(self, event: evt.Event) -> None:
        """Apply an event and execute its actions.

        Every rank may report at once, and a commit waits for the disk and the followers. So the workers' reports
        that are already waiting share the commit of the first.
        """
        actions = self._apply(event)
        if isinstance(event, _WorkerReport) and any(isinstance(action, act.Persist) for action in actions):
            for report in self._waiting_reports():
                actions += self._apply(report)
        await self._execute_all(actions)
        self._requests.on_processed(event)

    def _waiting_reports(self) -> Iterator[evt.Event]:
        """Take the workers' reports at the head of the queue."""
        for _ in range(MAX_REPORTS_PER_COMMIT - 1):
            if self._internal_events or self._events.empty():
                return
            if isinstance(event := self._events.get_nowait(), _WorkerReport):
                yield event
            else:
                self._internal_events.append(event)  # it stays the next one

    def _apply(self, event: evt.Event) -> list[act.Action]:
        if isinstance(event, evt.AgentJoined) and event.node in self._links:
            self._links[event.node].muted = False
            if self._directories is not None:
                self._directories.on_joined(event.node)
        now_s = clock.running_s()
        was_stopping = self._machine.is_cut_short()
        if not isinstance(event, AgentEvent):  # an agent redacts its own
            event = self._redactor.clean_event(event)
        actions = self._machine.step(event, now_s)
        is_stopped = self._machine.is_cut_short() and not was_stopping
        if is_stopped and (stalled_s := self._stall_detector.unusual_stall_s()):
            note = act.Persist(kind="note", body={"about": "stalled_at_stop", "seconds": stalled_s})
            actions = [note, *actions]
        self._counters.on_event(event, actions, now_s)
        self._stall_detector.on_event(event)
        return actions

    async def _execute_all(self, actions: Sequence[act.Action]) -> None:
        """Execute actions in order, but write all ledger entries in one transaction, in place of the first.

        That is safe because an action only queues a message, which a crash may lose after any later entry.
        """
        entries: list[act.Persist] = []
        dependent: list[act.Action] = []
        for action in actions:
            if isinstance(action, act.Persist):
                entries.append(self._with_overhead(action))
                self._incident_collector.on_written(action.kind, action.body)
            elif entries:
                dependent.append(action)
            else:
                self._execute(action)
        await self._writer.write(entries)
        for action in dependent:
            self._execute(action)

    def _with_overhead(self, entry: act.Persist) -> act.Persist:
        """Add the overhead to the job's last entry and the hourly ones, for its status and `keepstep cost`."""
        is_due = entry.kind == "end" or entry.body.get("about") == signing.ABOUT
        if not is_due or (overhead := self.overhead.body()) is None:
            return entry
        return act.Persist(kind=entry.kind, body={**entry.body, "overhead": overhead})

    def _execute(self, action: act.Action) -> None:
        match action:
            case act.StartWorker():
                self._places[action.worker] = (action.node, action.slot)
                self._send(action.node, action)
            case act.Probe():
                self._send(action.by, action)
            case act.StartBackfill() | act.StopBackfill() | act.AssignGpus() | act.SweepMirrors():
                self._send(action.node, action)
            case _ if isinstance(action, (*act.FOR_CHECKPOINT_SERVICE, act.SaveFromMemory)):
                self._send(action.node, action)
            case act.DropAgent():
                if (link := self._links.get(action.node)) is not None:
                    link.drop()
            case act.MeasureLink():
                self._measurements.add(task := asyncio.create_task(self._measure(action)))
                task.add_done_callback(self._measurements.discard)
            case act.ExcludeMachine() | act.LiftExclusion():
                assert self._exclusions is not None
                self._exclusions.execute(action)
            case act.FindPreemptible() | act.PreemptMachine() | act.ReturnMachine():
                assert self.preemption is not None
                self.preemption.execute(action)
            case _ if isinstance(action, (act.StandBy, act.KillWorker, *act.FOR_ONE_WORKER)):
                self._send(self._places.get(action.worker, ("", -1))[0], action)
            case act.Announce() | act.AnnounceTo():
                self._admission.on_announced(action)
                announce = action if isinstance(action, act.Announce) else action.announce
                self.replicator.announced(announce.generation, self._places)
                for link, data in self._announcer.bytes_for(self._links, action):
                    self._send(link.node, data)
            case act.SetProtected() if action.node:
                self._send(action.node, action)
            case act.Release(workers=(worker,)) if worker in self._places:  # every rank may get its own
                self._send(self._places[worker][0], action)
            case act.Release() | act.SetProtected():
                for node in self._links:
                    self._send(node, action)
            case act.Log():
                self._log_decision(action)
            case act.EndJob():
                self._end = action
            case act.Persist():
                raise AssertionError("Persist actions are handled by the ledger writer")

    # ---- the ledger -------------------------------------------------------------------------------

    def note(self, body: dict[str, Any]) -> None:
        """Queue a ledger note, to be written between two steps of the state machine."""
        self._put(self._with_overhead(act.Persist(kind="note", body=body)))

    async def _finish_diagnostics(self) -> None:
        """Finish collecting diagnostics and logs while the agents are still connected."""
        if not self._shutdown.hard.is_set():
            await self._incident_collector.finish(DIAGNOSTICS_TIMEOUT_S)
        remaining = [
            *self._internal_events,
            *(self._events.get_nowait() for _ in range(self._events.qsize())),
        ]
        await self._writer.write([entry for entry in remaining if isinstance(entry, act.Persist)])
        await self._log_collector.collect(self.nodes, self.incidents.all(), self._places, self._shutdown.hard)

    async def _measure(self, action: act.MeasureLink) -> None:
        """Measure the link from a spare's node to another node, and queue the result as an event."""
        await self._events.put(await run_link_measurement(self, action))

    # ---- agents -----------------------------------------------------------------------------------

    async def _on_agent_event(self, link: AgentLink, event: evt.Event) -> None:
        self._admission.check(link.node, event)
        timed = event.overhead if isinstance(event, HealthSeen) else None
        if timed is not None and (window := self.overhead.add(link.node, timed)) is not None:
            self._put(evt.OverheadMeasured(window=window))
        events = self.health.on_report(link.node, event) if isinstance(event, HealthSeen) else [event]
        for item in events:
            await self._batcher.submit(item)

    def _admit(self, hello: AgentHello) -> AgentLink:
        for worker in hello.workers:
            self._places.setdefault(worker, (hello.node, -1))
        link = self._links.setdefault(hello.node, AgentLink(hello.node))
        link.instance = hello.instance
        link.reset_for_new_connection()  # the state machine resends what is needed when it processes AgentJoined
        self._shutdown.on_connected(hello.node)
        return link

    def _on_disconnected(self, link: AgentLink, leave_reason: str | None) -> None:
        """Handle a closed connection. The agent gets time to reconnect, unless it said that it is leaving."""
        self._shutdown.left(link.node)
        if link.connected or self._end is not None:
            return
        if leave_reason is not None:
            self.replicator.left(link.node)
            self.lose_agent(link.node, f"its agent has left ({leave_reason})")
            return
        self._put(evt.AgentDisconnected(node=link.node, reason="the agent's connection closed"))

    def _put(self, event: evt.Event | act.Persist) -> None:
        with contextlib.suppress(asyncio.QueueFull):
            self._events.put_nowait(event)

    def _send(self, node: str, message: object) -> None:
        link = self._links.get(node)
        if link is None:
            log.warning("no agent on node %r to receive %s", node, type(message).__name__)
            return
        if link.muted:
            return
        overflowed = link.overflowed
        link.send(message)
        if link.overflowed and not overflowed:
            # Its ranks may be healthy. When it rejoins, it gets the current state in place of the lost messages.
            log.warning("the agent of %s has stopped reading messages, and must reconnect", node)
            link.drop()
