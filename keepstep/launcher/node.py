"""Run this machine's agent in a job whose controller is on another node.

Used by `keepstep agent`, and by `keepstep run` on every node except node 0.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

from keepstep import clock
from keepstep.agent.agent import Agent
from keepstep.agent.config import AgentConfig, ConsoleLine
from keepstep.client.connect import ControllerInfo, NotReachable, check_agent_reachable, probe_controller
from keepstep.config import gpu_count, numa
from keepstep.config.addresses import Endpoint, node_addresses, node_name
from keepstep.config.node_rank import unique_name
from keepstep.config.options import NodeOptions
from keepstep.config.probed_networks import mirror_rails
from keepstep.config.settings import STOP_SIGNALS
from keepstep.core.text import counted
from keepstep.errors import ProtectionError
from keepstep.exit_codes import EXIT_TEMPFAIL
from keepstep.launcher.console import Terminal
from keepstep.launcher.controller_host import ControllerHost, ask_followers, moved_to
from keepstep.launcher.health_sources import build_source_runner
from keepstep.launcher.prober import build_prober
from keepstep.launcher.signals import handling_signals
from keepstep.ledger.rundir import DEFAULT_PARENT
from keepstep.system.event_loop import DaemonLoop

RETRY_S = 0.5
LOG_INTERVAL_S = 30.0


def join(
    node: NodeOptions, endpoint: Endpoint, warnings: Sequence[str], *, working_dir: str | None = None
) -> int:
    """Run an agent for the controller at `endpoint`, and return the job's exit code. Raises UsageError."""
    terminal = Terminal()
    try:
        with asyncio.Runner(loop_factory=DaemonLoop) as runner:
            return runner.run(_Node(node, endpoint, terminal, working_dir).run(warnings))
    finally:
        terminal.close()


def agent_config(
    node: NodeOptions,
    name: str,
    url: str,
    token: str,
    advertise: str,
    run_dir: Path,
    log_line: Callable[[str, str], None],
    /,
    *,
    control_address: str,
    **role: Any,
) -> AgentConfig:
    """Return an agent's configuration. `role` has the fields in which embedded and standalone agents differ."""
    return AgentConfig(
        controller_url=url.replace("http", "ws", 1) + "/agent",
        token=token,
        tls=node.trust.tls,
        node=name,
        slots=node.slots,
        labels=node.labels,
        metrics=node.metrics,
        health=build_source_runner(node.sources, name, node.slots, run_dir, log_line),
        prober=build_prober(node, name, advertise, control_address, token, log_line),
        run_dir=run_dir,
        advertise=advertise,
        control_address="" if control_address == advertise else control_address,
        peer_port=node.peer_port,
        mirror_memory_bytes=node.mirror_memory_bytes,
        mirror_rails=mirror_rails(node.advertise, advertise),
        stop_grace_s=node.stop_grace_s,
        signal_grace_s=node.signal_grace_s,
        controller_timeout_s=node.controller_timeout_s,
        isolation_timeout_s=node.isolation_timeout_s,
        cpus=numa.bindings(node.numa_binding, node.slots, log_line),
        **role,
    )


class NodeExit:
    """The stop signals and the exit code of a launcher whose controller is in another process."""

    def __init__(self, node: NodeOptions, terminal: Terminal, agent: Agent | None = None) -> None:
        self._node = node
        self._terminal = terminal
        self.agent = agent
        self.stop_signal: signal.Signals | None = None
        self.stopped = asyncio.Event()

    async def wait(self, agent_run: Awaitable[None], host: ControllerHost, name: str, job: str) -> int:
        """Wait for `Agent.run` to return, and return the launcher's exit code."""
        agent = self.agent
        assert agent is not None
        log_line = self._terminal.log_line
        try:
            await agent_run
        except ProtectionError as error:
            if self.stop_signal is None:
                log_line(f"{name} is leaving the job: {error}", "error")
                return EXIT_TEMPFAIL if agent.joined else 1
        finally:
            await host.end(over=agent.ended is not None)
        ended = agent.ended
        if ended is None:
            assert self.stop_signal is not None
            where = ", and its ranks were migrated" if agent.draining.has_migrated else ""
            log_line(f"{name} has left the job after {self.stop_signal.name}{where}")
            return self._node.drained_exit_code if agent.draining.done else 128 + self.stop_signal
        log_line(f"job {job} has ended with exit code {ended.exit_code}: {ended.reason}".removesuffix(": "))
        return ended.exit_code

    def on_signal(self, number: signal.Signals) -> None:
        """Drain this node or make it leave. The job continues."""
        again = self.stop_signal is not None
        self.stop_signal = number
        self.stopped.set()
        node = self._node
        agent = self.agent
        if again:
            self._terminal.log_line(
                f"{number.name} again: stopping this node's workers immediately", "warning"
            )
        elif (
            agent is not None and agent.can_drain and number == node.drain_signal and node.drain_grace_s != 0
        ):
            grace_s = node.drain_grace_s or agent.draining.default_grace_s()
            text = f"{number.name}: draining this node, which leaves the job within {grace_s:g} s"
            self._terminal.log_line(f"{text} (repeat to force)", "warning")
            agent.drain(number.name, grace_s)
            return
        else:
            self._terminal.log_line(
                f"{number.name}: this node is leaving the job (repeat to force)", "warning"
            )
        if agent is not None:
            agent.leave(number.name, hard=again, forward=number)


class _Node:
    """Waits for the controller and runs one agent, handling signals and console output."""

    def __init__(
        self, node: NodeOptions, endpoint: Endpoint, terminal: Terminal, working_dir: str | None
    ) -> None:
        self._node = node
        self._endpoint = endpoint
        self._terminal = terminal
        self._working_dir = working_dir
        self._exit = NodeExit(node, terminal)
        self._caught = {*STOP_SIGNALS, *node.signals, node.drain_signal}

    async def run(self, warnings: Sequence[str]) -> int:
        for warning in warnings:
            self._terminal.log_line(warning, "warning")
        with handling_signals(self._caught, self._exit.on_signal):
            info = await self._find_controller()
            if info is None:
                assert self._exit.stop_signal is not None
                return 128 + self._exit.stop_signal
            return await self._serve(info)

    async def _serve(self, info: ControllerInfo) -> int:
        node, log_line = self._node, self._terminal.log_line
        advertise, control_address = node_addresses(node.advertise, info.local_address, log_line)
        run_dir = node.run_dir or Path.cwd() / DEFAULT_PARENT / info.job
        name = node.name or node_name(control_address)
        if node.unranked:
            name = unique_name(name, info.job)
        log_line(
            f"{name} ({advertise}, {counted(node.slots, 'slot')}) joins job {info.job} at {self._endpoint}, "
            f"run directory {run_dir}"
        )
        url = self._endpoint.url(tls=node.trust.tls is not None)
        assert node.trust.token is not None
        host = ControllerHost(node.trust, log_line)
        await host.adopt(run_dir, name)
        await asyncio.to_thread(
            gpu_count.warn_of_shortage, node.slots, log_line, may_share=node.may_share_gpus
        )
        self._exit.agent = Agent(
            await asyncio.to_thread(
                agent_config,
                node,
                name,
                url,
                node.trust.token,
                advertise,
                run_dir,
                log_line,
                control_address=control_address,
                controller_named=self._endpoint.named,
                working_dir=self._working_dir,
                console=self._show,
                log_line=log_line,
                host_controller=host.start,
            )
        )
        if self._exit.stop_signal is not None:
            return 128 + self._exit.stop_signal
        return await self._exit.wait(self._exit.agent.run(), host, name, info.job)

    async def _find_controller(self) -> ControllerInfo | None:
        """Wait for the controller. Return None if a signal arrives first.

        Raises UsageError for a permanent error, and ProtectionError after the join timeout.
        """
        trust, timeout_s = self._node.trust, self._node.join_timeout_s
        assert trust.token is not None
        started_s = clock.running_s()
        next_log_s = started_s + 1.0
        first, moved = self._endpoint, await moved_to(self._node.run_dir)
        while self._exit.stop_signal is None:
            try:
                info = await asyncio.to_thread(probe_controller, self._endpoint, trust.token, trust.tls)
                await asyncio.to_thread(check_agent_reachable, info, self._endpoint)
                return info
            except NotReachable as error:
                moved = await ask_followers(self._node.run_dir, trust) or moved
                if moved is not None:
                    self._endpoint = moved if self._endpoint == first else first
                now_s = clock.running_s()
                if now_s - started_s >= timeout_s:
                    raise ProtectionError(
                        f"no controller at {self._endpoint} after {timeout_s:.0f} s: {error}"
                    ) from None
                if now_s >= next_log_s:
                    self._terminal.log_line(f"waiting for the controller at {self._endpoint}: {error}")
                    next_log_s = now_s + LOG_INTERVAL_S
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._exit.stopped.wait(), RETRY_S)
        return None

    def _show(self, line: ConsoleLine) -> None:
        self._terminal.line(line.text, error=line.stream == "stderr")
