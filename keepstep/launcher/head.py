"""Run a job's controller, optionally with an embedded agent in the same process.

The two communicate over the network, as they would on separate machines. This module handles the run
directory, signals, the terminal and the order of shutdown. If the controller loses its role, the agent and its ranks
stay in the job, and the process continues like the launcher of any other node.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import os
import shlex
import signal
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from keepstep.agent.agent import Agent
from keepstep.agent.config import ConsoleLine
from keepstep.agent.tasks import tick
from keepstep.agent.workers import limits
from keepstep.agent.workers.limits import size_warning
from keepstep.client.views.status import MAX_ROWS, draw_table, is_protected, overhead_line, progress_line
from keepstep.config import gpu_count
from keepstep.config.addresses import is_wildcard
from keepstep.config.options import NodeOptions, RunOptions
from keepstep.config.script_scan import calls_init, is_python_program
from keepstep.config.settings import STOP_SIGNALS
from keepstep.config.variables import is_verbose
from keepstep.controller import resume
from keepstep.controller.api.app import build_app
from keepstep.controller.api.server import Server, bind
from keepstep.controller.controller import Controller
from keepstep.controller.decision_log import DecisionLog
from keepstep.controller.preemption import PreemptionRunner
from keepstep.controller.tuning import batching_loop, short_gc_pauses
from keepstep.core.causes import EndCause
from keepstep.core.faults import marker_name, read_faults
from keepstep.core.job.machine import JobMachine
from keepstep.core.launch import NO_RESTARTS_VARIABLE
from keepstep.core.origin import JobOrigin
from keepstep.core.policy.explain import value_thresholds
from keepstep.core.state.incident import RECOVERY_FAILED, loss_is_upper_bound
from keepstep.core.state.job_config import JobConfig
from keepstep.core.state.launch import STEPS_UNKNOWN
from keepstep.core.text import counted
from keepstep.core.timeouts import RULES
from keepstep.errors import KeepstepError, UsageError
from keepstep.exit_codes import EXIT_INTERNAL
from keepstep.launcher import failover
from keepstep.launcher.addresses import advertised, check_ports_free
from keepstep.launcher.archive import archive_previous_run
from keepstep.launcher.console import Terminal
from keepstep.launcher.controller_host import ControllerHost
from keepstep.launcher.dashboard import OnDemandDashboard
from keepstep.launcher.join_command import add_node_advice, agent_arguments, join_url
from keepstep.launcher.node import NodeExit, agent_config
from keepstep.launcher.policy_lint import network_warnings, policy_warnings
from keepstep.launcher.restart_command import build_restart_command
from keepstep.launcher.signals import handling_signals
from keepstep.ledger.rundir import RunDirectory, new_token, refresh_names
from keepstep.ledger.signing import HeadRecorder
from keepstep.ledger.store import Ledger
from keepstep.platforms.gpu_sharing import LIMITS, SHARED_GPUS_VARIABLE, describe_sharing
from keepstep.platforms.slurm.preemption import Slurm
from keepstep.system.paths import exists
from keepstep.wire.messages import JobSpec
from keepstep.wire.transport.auth import read_token, view_token

if TYPE_CHECKING:
    from keepstep.controller.webhook import Webhook
    from keepstep.launcher.network_monitor import JobMonitor


AGENT_END_TIMEOUT_S = 20.0
PUBLISH_RETRY_S = 2.0
PROTECTION_POLL_S = 2.0  # the longest delay of the line "protection on"
STATUS_SLEEP_FACTOR = 200  # after building a status, sleep at least this many times as long as that took


class Supervisor(Protocol):
    """Connects a running controller to a scheduler that replaces nodes, and the controller itself."""

    async def run(self, controller: Controller, terminal: Terminal) -> None:
        """Run beside the controller. Cancelled when that exits."""

    def takes_signal(self, number: int) -> bool:
        """Return True to handle a signal that would otherwise stop the job."""


def launch(options: RunOptions, warnings: Sequence[str], supervisor: Supervisor | None = None) -> int:
    """Run a new job, or resume one whose controller died, and return its exit code.

    Raises UsageError only before anything has been started.
    """
    warnings = [*warnings, *policy_warnings(options.policy)]
    if too_large := size_warning(options.world_size, options.nnodes):
        warnings.append(too_large)
    if options.network is not None:
        warnings += network_warnings(options.policy)
    run_dir = RunDirectory(options.run_dir)
    refresh_names(run_dir.path)
    if (moved := archive_previous_run(run_dir, options)) is not None:
        warnings = [*warnings, moved]
    resumed = _open_existing_run(options, run_dir)
    try:
        sock = bind(*_listen_address(options, resumed))
    except UsageError:
        if resumed is not None:
            resumed.ledger.close()
        raise
    host, port = sock.getsockname()[:2]
    notices: list[tuple[str, str]] = []
    try:
        addresses = advertised(options, host, lambda text, level: notices.append((text, level)))
        check_ports_free(options.node, addresses[0])
        if resumed is None:
            run_dir.make()
        ledger = resumed.ledger if resumed is not None else Ledger(run_dir.ledger)
    except KeepstepError:
        sock.close()
        raise
    over = False
    try:
        job = _Job(options, run_dir, ledger, (host, port), addresses, resumed, supervisor)
        for text, level in notices:
            job.terminal.log_line(text, level)
        named = options.endpoint or options.bind
        name = None if is_wildcard(named.host) else named.host
        app = build_app(
            job.controller,
            open_metrics=options.telemetry.open_metrics,
            beside=job.agent_address,
            monitor=None if job.monitor is None else job.monitor.service,
        )
        server = Server(app, sock, name=name, tls=options.trust.tls)
        try:
            with asyncio.Runner(loop_factory=batching_loop) as runner:
                return runner.run(job.run(server, warnings))
        finally:
            job.decisions.close()
            job.terminal.close()
            over = not options.workers_may_outlive or resume.has_ended(ledger)
    finally:
        ledger.close()
        if over:
            with contextlib.suppress(OSError):  # the job's exit code stands
                run_dir.withdraw_address()
        sock.close()


def _open_existing_run(options: RunOptions, run_dir: RunDirectory) -> resume.ResumedRun | None:
    """Open the run in the run directory for resumption, or return None for a new run. Raises UsageError."""
    if not exists(run_dir.ledger):
        return None
    if not options.workers_may_outlive:
        Ledger(run_dir.ledger).close()  # raises a more specific error for a newer or foreign ledger
        raise UsageError(f"{run_dir.path} already contains a run: choose another --log-dir")
    name = options.job if options.job_named else None
    resumed = resume.open_run(run_dir, _spec(options), job=name, token=options.trust.token)
    failover.check_not_superseded(resumed, options)
    return resumed


def _listen_address(options: RunOptions, resumed: resume.ResumedRun | None) -> tuple[str, int]:
    """Return where to listen. A restarted controller reuses the address that its agents know."""
    if resumed is None or options.bind.port != 0:
        return options.bind.host, options.bind.port
    return resumed.host, resumed.port


class _Job:
    """Connects and runs the components of one job."""

    def __init__(
        self,
        options: RunOptions,
        run_dir: RunDirectory,
        ledger: Ledger,
        bound: tuple[str, int],
        addresses: tuple[str, str],
        resumed: resume.ResumedRun | None,
        supervisor: Supervisor | None = None,
    ) -> None:
        self._options = options
        self._supervisor = supervisor
        self._bound = bound
        self._resumed = resumed
        self._advertise, self._control_address = addresses
        self._run_dir = run_dir
        self._ledger = ledger
        self._started_s = time.monotonic()
        self._stop_signals = 0
        self._view: dict[str, Any] | None = None
        self._has_agent = options.node is not None
        self._embedded_agent: Agent | None = None
        self._node_exit: NodeExit | None = None  # set once the agent outlives the controller
        self.terminal = Terminal(
            draw=lambda: draw_table(self._view), progress=lambda: progress_line(self._view)
        )
        self.decisions = DecisionLog(run_dir.path, self.terminal.log_line, is_verbose=is_verbose(os.environ))
        spec = _spec(options) if resumed is None else resumed.spec
        config = replace(_machine_config(options), job=spec.job, checkpoints=spec.checkpoints)
        config = replace(config, nodes_are_replaced=supervisor is not None)
        self._entries = () if resumed is None else resumed.entries
        # A controller that replaces another was not started as the job was.
        first = next((entry.value() for entry in self._entries if entry.kind == "job"), {})
        origin = JobOrigin.of(first) if "origin" in first else options.origin
        self._join_url = join_url(options, bound)
        self._is_submitted = origin.is_submitted
        advice = add_node_advice(origin, options, self._join_url, os.environ)
        config = replace(config, origin=origin, add_node_advice=advice)
        self._mode = _expected_mode(config)
        self.controller = Controller(
            machine=JobMachine(config) if resumed is None else resumed.machine(config),
            spec=spec,
            token=options.trust.token or (new_token() if resumed is None else resumed.token),
            ledger=ledger,
            log_line=self.terminal.log_line,
            log_decision=self.decisions.write,
            workers_may_outlive=options.workers_may_outlive,
            policy=options.policy,
            exclusions_dir=options.exclusions_dir,
            checks_directories=True,
            succession=failover.failover_config(options, spec, self._entries, bound[1]),
        )
        self._host = ControllerHost(
            replace(options.trust, token=self.controller.token), self.terminal.log_line
        )
        self._webhook = self._make_webhook()
        self.monitor = self._make_monitor()

    def _make_monitor(self) -> JobMonitor | None:
        network, node = self._options.network, self._options.node
        if network is None:
            return None
        from keepstep.launcher.network_monitor import JobMonitor  # most jobs need not pay for the import

        own_node = None if node is None else node.name or "node0"
        return JobMonitor(self.controller, network, self._run_dir.path, own_node, self.terminal.log_line)

    def _make_webhook(self) -> Webhook | None:
        telemetry = self._options.telemetry
        if telemetry.webhook is None:
            return None
        from keepstep.controller.webhook import Webhook  # importing its HTTP client adds 10% to startup

        webhook = Webhook(
            telemetry.webhook, telemetry.secret, self.controller.spec.job, self.terminal.log_line
        )
        self.controller.incidents.on_change = webhook.notify
        self.controller.metrics.webhook = webhook.stats
        return webhook

    async def run(self, server: Server, warnings: Sequence[str]) -> int:
        options, log_line = self._options, self.terminal.log_line
        for warning in warnings:
            log_line(warning, "warning")
        job = self.controller.spec.job
        size = f"{counted(options.world_size, 'rank')}, {counted(options.spares, 'spare')}"
        if options.min_nodes:
            size = f"{options.min_nodes * options.ranks_per_node} to {size}"
        log_line(f"job {job}: {size}, {self._mode}, run directory {self._run_dir.path}")
        if self._resumed is not None:
            count = len(self._resumed.entries)
            log_line(f"resuming from ledger entry {count}; waiting for agents at {server.url}")
        if options.workers_may_outlive and not self._is_submitted:
            log_line(
                f"nodes join with: {shlex.join(['keepstep', *agent_arguments(options, self._join_url)])}"
            )
        dashboard = OnDemandDashboard(self._run_dir, log_line)
        with handling_signals({*STOP_SIGNALS, *self._options.signals}, self._on_stop_signal):
            # The first attempt precedes the first ledger entry.
            error = await asyncio.to_thread(self._save_address, server.url)
            server.start()
            publishing = asyncio.create_task(self._publish(server.url, dashboard, error), name="publish")
            if options.slurm_borrow is not None:
                backend = await asyncio.to_thread(slurm_backend, options, self._run_dir, server.url, job)
                self.controller.preemption = PreemptionRunner(backend, self.controller.report)
            node = options.node
            agent = None if node is None else asyncio.create_task(self._agent(server.url, node), name="agent")
            status_task = asyncio.create_task(self._refresh_status(), name="look")
            heads = HeadRecorder(self._ledger, options.telemetry.signer, self.controller.note, log_line)
            heads_task = asyncio.create_task(heads.run(), name="heads")
            contact_task = asyncio.create_task(
                failover.contact_absent_nodes(self.controller, self._entries, server.url, options)
            )
            supervising = None
            if self._supervisor is not None:
                supervising = asyncio.create_task(self._supervisor.run(self.controller, self.terminal))
            if self.monitor is not None:
                self.monitor.start()
            if self._webhook is not None:
                self._webhook.start()
            try:
                limits.raise_open_files()  # one socket per agent, and there may be no local agent to raise it
                with short_gc_pauses():
                    code = await self.controller.run()
                self._keep_agent_if_replaceable(code)
            finally:
                publishing.cancel()
                status_task.cancel()
                heads_task.cancel()
                contact_task.cancel()
                if supervising is not None:
                    supervising.cancel()
                if self.monitor is not None:
                    await self.monitor.close()
                if agent is not None and self._node_exit is None:
                    await self._end_agent(agent)
                if self._webhook is not None:
                    await self._webhook.close()
                await server.stop()
                if self._node_exit is None:
                    await dashboard.close()
            await asyncio.to_thread(heads.seal)
            if self._node_exit is not None:
                assert agent is not None and node is not None
                try:
                    with handling_signals({node.drain_signal}, self._node_exit.on_signal):
                        return await self._node_exit.wait(agent, self._host, node.name or "node0", job)
                finally:
                    await dashboard.close()  # it follows the new controller
        if code == 0 and (missed := missed_faults(os.environ.get("KEEPSTEP_FAULTS", ""), self._run_dir.path)):
            log_line(missed, "warning")
        if (overhead := self.controller.overhead.body()) is not None:
            log_line(overhead_line(overhead))
        log_line(summary(self.controller, code, self._ledger.head, time.monotonic() - self._started_s))
        return code

    def _keep_agent_if_replaceable(self, code: int) -> None:
        """Keep this node in the job if its controller has exited with `code`, and another can lead the job."""
        agent = self._embedded_agent
        node = self._options.node
        if (
            agent is None
            or node is None
            or not self._has_agent
            or agent.ended is not None
            or self._stop_signals
        ):
            return
        replicator = self.controller.replicator
        has_crashed = code == EXIT_INTERNAL and not resume.has_ended(self._ledger)
        if replicator.has_stepped_down or (has_crashed and len(replicator.quorum.followers) > 1):
            self._node_exit = NodeExit(node, self.terminal, agent)
            self._view = None
            agent.expect_remote_controller()
            self.terminal.log_line(
                "this node's workers keep running, and join the next controller", "warning"
            )

    async def _publish(self, url: str, dashboard: OnDemandDashboard, error: OSError | None) -> None:
        """After an `error`, save the job's address as soon as possible. Then start the dashboard, which reads it."""
        if error:
            self.terminal.log_line(
                "cannot save the job's address, so keepstep status and a restarted controller will "
                f"not find it until the run directory is writable: {error}",
                "warning",
            )
            while error:
                await asyncio.sleep(PUBLISH_RETRY_S)
                error = await asyncio.to_thread(self._save_address, url)
            self.terminal.log_line("the job's address has been saved")
        if (endpoint := self._options.telemetry.dashboard) is not None:
            await dashboard.start(endpoint, view_token(self.controller.token, self.controller.spec.job))

    def _save_address(self, url: str) -> OSError | None:
        options, spec, token = self._options, self.controller.spec, self.controller.token
        try:
            self._run_dir.publish_address(
                url,
                spec.job,
                token,
                read_token(token),
                options.trust.tls,
                named=options.failover_state is None,
            )
            if options.workers_may_outlive:
                argv = [*sys.argv[:2], *options.inferred_flags, *sys.argv[2:]]
                again = build_restart_command(argv, options.script, self._run_dir.path, os.environ)
                has_ranks = options.node is not None
                resume.save_job_file(self._run_dir, spec, *self._bound, again, ranks_beside=has_ranks)
        except OSError as error:
            return error
        return None

    async def _agent(self, url: str, node: NodeOptions) -> None:
        """Run the embedded agent, and notify the controller when it exits for any reason."""
        reason = "the agent has ended"
        name = node.name or "node0"
        log_line = self.terminal.log_line
        if shared_gpus := self._options.env.get(SHARED_GPUS_VARIABLE):
            log_line(f"{describe_sharing(f'{node.slots} workers', int(shared_gpus))} {LIMITS}")
        await asyncio.to_thread(
            gpu_count.warn_of_shortage, node.slots, log_line, may_share=node.may_share_gpus
        )
        try:
            self._embedded_agent = Agent(
                await asyncio.to_thread(
                    agent_config,
                    node,
                    name,
                    url,
                    self.controller.token,
                    self._advertise,
                    self._run_dir.path,
                    self.terminal.log_line,
                    control_address=self._control_address,
                    embedded=True,
                    console=self._show,
                    log_line=self._log_for_agent,
                    host_controller=self._host.start,
                    on_failover=self.controller.replicator.supersede,
                )
            )
            await self._embedded_agent.run()
        except Exception as error:
            if self._node_exit is not None:
                raise
            logging.getLogger("keepstep").debug("the agent failed", exc_info=True)
            reason = f"the agent failed: {error or type(error).__name__}"
            has_joined = self._embedded_agent is not None and self._embedded_agent.joined
            if isinstance(error, UsageError) and self._resumed is None:  # training has not started
                self.controller.request_stop(hard=True, refusal=str(error))
            elif not has_joined and self._resumed is None:  # the job would wait for this node in vain
                self.controller.request_stop(hard=True, refusal=reason, cause=EndCause.AGENT_FAILED)
            else:
                self.terminal.log_line(reason, "error")
        finally:
            self._has_agent = False
            self.controller.lose_agent(name, reason)

    def agent_address(self) -> str | None:
        """Return the embedded agent's address: empty until it listens, and None if there is no agent."""
        if not self._has_agent:
            return None
        return "" if self._embedded_agent is None else self._embedded_agent.peer

    async def _refresh_status(self) -> None:
        """Refresh the status snapshot for the terminal thread, which must not access the state machine.

        Building it blocks the event loop, so it holds only the rows that are displayed and is limited to a
        small share of the time.
        """
        was_protected = False
        while True:
            began_s = time.monotonic()
            self._view = self.controller.status(MAX_ROWS)
            # The controller logs later changes itself, with their reasons.
            if not was_protected and is_protected(self._view):
                was_protected = True
                self.terminal.log_line("protection on: a failed rank's state can be restored")
            pause_s = STATUS_SLEEP_FACTOR * (time.monotonic() - began_s)
            await tick(self.terminal.refresh_s, pause_s if was_protected else min(pause_s, PROTECTION_POLL_S))

    async def _end_agent(self, agent: asyncio.Task[None]) -> None:
        """Wait for the agent to exit after Stop, then cancel it. A cancelled agent still stops its workers."""
        done, _ = await asyncio.wait({agent}, timeout=AGENT_END_TIMEOUT_S)
        if not done:
            agent.cancel()
            await asyncio.wait({agent}, timeout=AGENT_END_TIMEOUT_S)

    def _log_for_agent(self, text: str, level: str) -> None:
        if self._node_exit is not None:  # until then, the controller reports the same events
            self.terminal.log_line(text, level)

    def _show(self, line: ConsoleLine) -> None:
        assert self._options.node is not None
        shown, slot = self._options.node.shown_slots, self.controller.slot_of(line.worker)
        if shown is None or slot is None or slot in shown:
            self.terminal.line(line.text, error=line.stream == "stderr")

    def _on_stop_signal(self, number: signal.Signals) -> None:
        if self._node_exit is not None:
            self._node_exit.on_signal(number)
            return
        if self._supervisor is not None and self._supervisor.takes_signal(number):
            return
        self._stop_signals += 1
        name = signal.Signals(number).name
        if self._stop_signals == 1:
            self.terminal.log_line(f"{name}: stopping the job gracefully (repeat to force)", "warning")
        else:
            self.terminal.log_line(f"{name} again: stopping the job immediately", "warning")
        self.controller.request_stop(name, hard=self._stop_signals > 1)


def slurm_backend(options: RunOptions, run_dir: RunDirectory, url: str, job: str) -> Slurm:
    """Return the Slurm backend that preempts low-priority jobs and starts agents on their nodes."""

    def agent(node: str) -> list[str]:
        return [
            *(sys.executable, "-m", "keepstep", *agent_arguments(options, url)),
            *("--node", node, "--spare-node", "--log-dir", str(run_dir.path / node)),
        ]

    where = hashlib.sha256(str(run_dir.path.resolve()).encode()).hexdigest()[:8]  # job names are not unique
    return Slurm(
        job=f"{job}-{where}",
        partition=options.slurm_borrow or "",
        own_partition=options.slurm_partition,
        agent=agent,
    )


def _transparent_unsupported_reason(options: RunOptions) -> str | None:
    if not options.transparent:
        return "--no-transparent is set"
    if options.mode == "observe":
        return "--mode observe excludes transparent mode"
    if options.launch == "program" and not is_python_program(options.script):
        return (
            f"transparent mode needs a Python script, because a spare would repeat the side effects of "
            f"{options.script} (if it starts the ranks, omit --no-python; otherwise pass its Python script)"
        )
    return None


def _expected_mode(config: JobConfig) -> str:
    """Name the mode in the start-up line. The controller logs it again once a worker has chosen it."""
    if config.expects_init:
        return "model-aware mode"
    return (
        "transparent mode unless the script calls keepstep.init()"
        if config.transparent
        else "transparent mode off"
    )


def _machine_config(options: RunOptions) -> JobConfig:
    expects_init = options.launch == "script" and calls_init(Path(options.script))
    unsupported_reason = _transparent_unsupported_reason(options)
    optional: dict[str, Any] = {} if options.max_restarts is None else {"max_restarts": options.max_restarts}
    if options.spare_timeout_s is not None:
        optional["spare_timeout_s"] = options.spare_timeout_s
    return JobConfig(
        world_size=options.world_size,
        spares=options.spares,
        job=options.job,
        spare_timeout_is_set=options.spare_timeout_s is not None,
        switch_timeout_s=options.timeouts.get("switch", RULES["switch"].minimum_s),
        scale_switch_timeout="switch" not in options.timeouts,
        members_timeout_s=options.timeouts.get("members"),
        stall_timeout_s=options.timeouts.get("stall"),
        collective_timeout_s=options.timeouts.get("collective"),
        hang_timeout_s=options.hang_timeout_s,
        spare_check_s=options.spare_check_s,
        spare_memory_bytes=options.spare_memory_bytes,
        can_preempt=options.slurm_borrow is not None,
        stop_grace_s=options.stop_grace_s,
        observe=options.mode == "observe",
        nodes=options.nnodes,
        min_nodes=options.min_nodes,
        resize_wait_s=options.timeouts.get("resize", RULES["resize"].minimum_s),
        ranks_per_node=options.ranks_per_node,
        replace_unit=options.replace_unit,
        policy=options.policy,
        exclusions_dir=str(options.exclusions_dir or ""),
        default_restart_budget=options.max_restarts is None,
        launcher_forbids_restarts=NO_RESTARTS_VARIABLE in os.environ,
        expects_init=expects_init,
        is_test=os.environ.get("KEEPSTEP_FAULTS", "[]") not in ("", "[]")
        or "KEEPSTEP_SELF_TEST" in os.environ,
        transparent=not expects_init and not unsupported_reason,
        not_transparent_because=None if expects_init else unsupported_reason,
        retries_nan=options.on_nan == "retry",
        require_protection=options.require_protection,
        redundancy=options.redundancy,
        drill_interval_s=options.drill_interval_s,
        setup_timeout_s=options.timeouts.get("setup", RULES["setup"].minimum_s),
        checkpoints=options.checkpoints,
        **optional,
    )


def _spec(options: RunOptions) -> JobSpec:
    return JobSpec(
        job=options.job,
        script=options.script,
        args=options.args,
        world_size=options.world_size,
        ranks_per_node=options.ranks_per_node,
        spares=options.spares,
        min_nodes=options.min_nodes,
        launch=options.launch,
        fill_grace_s=options.fill_grace_s,
        tee=options.tee,
        redirects=options.redirects,
        working_dir=os.getcwd(),
        preload=options.preload,
        env=options.env,
        judged_above=value_thresholds(options.policy),
        **options.worker_settings(),
    )


def missed_faults(variable: str, run_dir: Path) -> str | None:
    """Return a warning about the faults of KEEPSTEP_FAULTS that have left no marker, or None."""
    try:
        faults = read_faults(variable)
    except (ValueError, TypeError) as error:
        return f"KEEPSTEP_FAULTS is not valid: {error}"
    markers = ((fault, run_dir / marker_name(number)) for number, fault in enumerate(faults))
    if not (missed := [str(fault) for fault, marker in markers if not os.path.exists(marker)]):
        return None
    return (
        f"KEEPSTEP_FAULTS has faults that were not injected: {'; '.join(missed)}. The rank never reached that "
        "point, or its node has another run directory"
    )


def summary(controller: Controller, code: int, head: str, seconds: float) -> str:
    """Return the job's last line: its result, its steps, and the ledger head for later verification."""
    incidents = controller.incidents.all()
    lost = sum(int(incident.get("steps_lost") or 0) for incident in incidents)
    # An incident that has ended the job includes the steps that were not saved.
    if not incidents or incidents[-1].get("resolution") not in ("unresolved", "unprotected", "observed"):
        lost += controller.unsaved_steps
    again = sum(int(incident.get("steps_recomputed") or 0) for incident in incidents)
    count = counted(len(incidents), "incident")
    failed = sum(RECOVERY_FAILED in (incident.get("evidence") or {}) for incident in incidents)
    inexact = sum("inexact_reason" in incident for incident in incidents)
    numbers = {"in which the recovery failed": failed, "not exact": inexact}
    if doubts := [f"{number} {text}" for text, number in numbers.items() if number]:
        count += f" ({', '.join(doubts)})"
    is_bound = lost and any(loss_is_upper_bound(incident.get("evidence") or {}) for incident in incidents)
    what = (
        f"{count}, {'at most ' if is_bound else ''}{counted(lost, 'step')} lost, {again} recomputed"
        if incidents
        else "no incident"
    )
    if any((incident.get("evidence") or {}).get(STEPS_UNKNOWN) for incident in incidents):
        what = count
    if lost and not incidents and controller.spec.checkpoints is not None:
        what += f", {counted(lost, 'step')} lost"
    ended = "finished" if code == 0 else f"ended with exit code {code}"
    if code == 0 and (steps := controller.final_step):
        what = f"{counted(steps, 'step')}, {what}"
    return f"job {controller.spec.job} {ended} after {seconds:.1f} s: {what}; history checksum {head[:16]} (for audits)"
