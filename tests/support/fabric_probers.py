"""Run real probers on the hosts of a fabric, one window at a time."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial

from keepstep.config.probed_networks import find_networks
from keepstep.monitor.network.encoding import decode_reports, encode_lines
from keepstep.monitor.network.messages import ProbedNetwork, ProbePlan, Report
from keepstep.monitor.network.probing import child
from keepstep.monitor.network.probing.process import ProberProcess
from keepstep.monitor.network.roster import choose_peers
from tests.support import skewed_prober
from tests.support.fabric import Fabric, RailFabric
from tests.support.skewed_prober import Skew


class Probers:
    """Stands in for the collector's service. `reports` has each host's latest report."""

    def __init__(
        self, runner: asyncio.Runner, processes: Mapping[str, ProberProcess], window_s: float
    ) -> None:
        self.window_s = window_s
        self.window = 0  # of the next `step`
        self.reports: dict[str, Report] = {}
        self._runner, self._processes = runner, processes
        self._due_s = 0.0

    def step(
        self,
        *,
        trace: bool = True,
        drift_ppb: Mapping[str, Mapping[str, float]] | None = None,
        retrace: Mapping[str, tuple[str, ...]] | None = None,
    ) -> dict[str, Report]:
        """Start the next window on all hosts. `drift_ppb` and `retrace` are by host.

        The first call only learns the endpoints, and results arrive `REPORT_LAG` windows late.
        """
        peers = choose_peers(list(self.reports))
        plans = {
            host: ProbePlan(
                collector=1,
                window=self.window,
                window_s=self.window_s,
                peers=tuple(self.reports[peer].endpoint for peer in peers.get(host, ())),
                drift_ppb=(drift_ppb or {}).get(host, {}),
                trace=trace,
                retrace=(retrace or {}).get(host, ()),
            )
            for host in self._processes
        }
        self.window += 1
        self.exchange({host: [plan] for host, plan in plans.items()})
        return dict(self.reports)

    def exchange(self, plans: Mapping[str, Sequence[ProbePlan]]) -> dict[str, list[Report]]:
        """Wait for the end of the current window, deliver the plans and return the answers."""

        async def one(host: str) -> list[Report]:
            return decode_reports(await self._processes[host].exchange(encode_lines(plans[host])))

        async def everyone() -> dict[str, list[Report]]:
            await asyncio.sleep(self._due_s - time.monotonic())
            self._due_s = time.monotonic() + max((own[0].window_s for own in plans.values()), default=0.0)
            return dict(zip(plans, await asyncio.gather(*map(one, plans)), strict=True))

        reports = self._runner.run(everyone())
        self.reports |= {host: own[0] for host, own in reports.items()}
        return reports


@contextlib.contextmanager
def probers(
    fabric: Fabric | RailFabric,
    *,
    window_s: float = 0.5,
    skews: Mapping[str, Skew] | None = None,
    commands: Mapping[str, Sequence[str]] | None = None,
) -> Iterator[Probers]:
    """Run a prober on each host. `skews` gives some a wrong clock, and `commands` another program."""
    special = {host: skewed_prober.command(skew) for host, skew in (skews or {}).items()} | dict(
        commands or {}
    )
    plain, token = (sys.executable, "-S", "-P", "-m", child.__name__), secrets.token_urlsafe()
    processes = {
        host: ProberProcess(
            host,
            partial(_networks, fabric, host),
            token,
            log_line=_log,
            command=(*fabric.inside(host), *special.get(host, plain)),
        )
        for host in fabric.hosts
    }
    with asyncio.Runner() as runner, contextlib.ExitStack() as stack:
        for process in processes.values():
            stack.callback(lambda process=process: runner.run(process.close()))  # type: ignore[misc]
        yield Probers(runner, processes, window_s)


def _networks(fabric: Fabric | RailFabric, host: str) -> dict[str, ProbedNetwork]:
    """Find the networks as the agent of a job that trains over all rails would."""
    if isinstance(fabric, Fabric):
        return {fabric.hosts[host]: ProbedNetwork()}
    addresses = fabric.hosts[host], fabric.rails[0].hosts[host]
    return fabric.call(host, find_networks, None, *addresses, None, {"NCCL_SOCKET_IFNAME": "rail"})


def _log(line: str) -> None:
    print(line, file=sys.stderr)
