"""Run the fleet monitor's collector beside a job's controller."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from keepstep.agent.network import EXCHANGE, exchange_request
from keepstep.config.network import NetworkOptions, save_topology
from keepstep.controller.diagnostics.clocks import ClockRecorder
from keepstep.controller.net_metrics import NetMetrics
from keepstep.core.events import NetworkRated
from keepstep.core.network.signals import NetworkSignals, impairments
from keepstep.core.network.summary import Summary
from keepstep.errors import KeepstepError, UsageError
from keepstep.monitor.network.paths.topology import read_topology
from keepstep.monitor.network.service import EXCHANGE_TIMEOUT_S, CollectorService

if TYPE_CHECKING:
    from keepstep.controller.controller import Controller

END_TIMEOUT_S = 10.0


class JobMonitor:
    """Runs the collector over the agents' connections, and passes its results to the controller.

    Args:
        run_dir: The topology and the latest results are stored in its folder `net`.
        own_node: The node on the controller's machine, if any. Its clock is the reference.

    Raises:
        UsageError: If the topology cannot be stored.
    """

    def __init__(
        self,
        controller: Controller,
        options: NetworkOptions,
        run_dir: Path,
        own_node: str | None,
        log_line: Callable[[str, str], None],
    ) -> None:
        self._controller = controller
        self._signals = NetworkSignals()
        self._metrics = NetMetrics()
        self._clocks = ClockRecorder(run_dir)
        self._task: asyncio.Task[None] | None = None
        controller.metrics.network = self._metrics.families
        folder = run_dir / "net"
        try:
            topology = None if options.topology is None else save_topology(options.topology, folder)
        except OSError as error:
            raise UsageError(f"cannot copy the topology to {folder}: {error.strerror}") from None
        if topology is not None:
            controller.health.ports.locate = read_topology(topology).switch_port
        self.service = CollectorService(
            self._exchange,
            lambda: controller.nodes,
            topology_path=topology,
            window_s=options.window_s,
            reference=own_node,
            on_window=self._on_window,
            log_line=log_line,
            save_to=folder,
        )

    def start(self) -> None:
        """Start probing. Call it in the event loop."""
        self._task = asyncio.create_task(self.service.run(), name="network")

    async def close(self) -> None:
        """Stop, and save the latest results."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task}, timeout=END_TIMEOUT_S)
        await self._clocks.close()

    async def _exchange(self, node: str, plan: bytes) -> bytes:
        answer = await self._controller.ask(node, EXCHANGE, exchange_request(plan), EXCHANGE_TIMEOUT_S)
        if not answer.ok:
            raise KeepstepError(answer.detail)
        return answer.data

    def _on_window(self, summary: Summary) -> None:
        # The rating goes first, because a drain depends on where the ranks could go.
        self._controller.report(NetworkRated(impaired=impairments(summary.findings, summary.switches)))
        for signal in self._signals.update(summary.findings, frozenset(self._controller.nodes)):
            self._controller.health.observe(signal)
        self._metrics.update(summary)
        self._clocks.add(summary)
