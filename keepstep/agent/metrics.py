"""Prometheus metrics for one node, read from the workers' shared memory and /proc on each scrape.

Only live workers and stored mirrors have series, so their number is bounded.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Mapping

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric, SummaryMetricFamily
from prometheus_client.registry import Collector

from keepstep import __version__, clock
from keepstep.agent.config import AgentConfig
from keepstep.agent.control.client import ControllerConnection
from keepstep.agent.metrics_listener import MetricsListener
from keepstep.agent.workers import procfs
from keepstep.agent.workers.counters import phase_name
from keepstep.agent.workers.membership import AnnouncedMembership
from keepstep.agent.workers.pool import NodeWorkers, WorkerProcess

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
WORKER = ["worker", "rank"]

MirrorUsage = Callable[[], Mapping[int, tuple[int, int]]]  # rank -> current and peak bytes


class NodeMetrics:
    """Produces the agent's /metrics response."""

    def __init__(
        self,
        node: str,
        slots: int,
        workers: NodeWorkers,
        announcements: AnnouncedMembership,
        controller: ControllerConnection,
        mirror_usage: MirrorUsage = dict,
    ) -> None:
        self._mirror_usage = mirror_usage
        self._node, self._slots = node, slots
        self._workers = workers
        self._announcements = announcements
        self._controller = controller
        self._registry = CollectorRegistry()
        self._registry.register(_FunctionCollector(self.families))

    def text(self) -> bytes:
        """Return the metrics in the Prometheus text format."""
        return generate_latest(self._registry)

    def families(self) -> Iterator[Metric]:
        """Yield all of the agent's metrics."""
        info = GaugeMetricFamily(
            "keepstep_agent_info",
            "Always 1. The labels identify the node and version.",
            labels=["node", "version"],
        )
        info.add_metric([self._node, __version__], 1)
        yield info
        lost_s = self._controller.lost_since_s
        outage_s = 0.0 if lost_s is None else clock.running_s() - lost_s
        yield GaugeMetricFamily(
            "keepstep_agent_controller_away_seconds",
            "How long the controller has been unreachable; 0 while connected.",
            outage_s,
        )
        yield GaugeMetricFamily("keepstep_agent_slots", "Worker slots on this node.", self._slots)
        living = self._workers.living()
        yield GaugeMetricFamily("keepstep_agent_workers", "Live workers on this node.", len(living))
        yield from self._segment_metrics(living)
        yield self._overhead_metric(living)
        yield from self._process_metrics(living)
        yield from self._mirror_metrics()

    def _mirror_metrics(self) -> Iterator[Metric]:
        held = GaugeMetricFamily(
            "keepstep_agent_mirror_bytes", "Host memory that a rank's mirror occupies here.", labels=["rank"]
        )
        peak = GaugeMetricFamily(
            "keepstep_agent_mirror_peak_bytes", "The most that the mirror has occupied.", labels=["rank"]
        )
        for rank, (held_bytes, peak_bytes) in sorted(self._mirror_usage().items()):
            held.add_metric([str(rank)], held_bytes)
            peak.add_metric([str(rank)], peak_bytes)
        yield from (held, peak)

    def _labels(self, worker: WorkerProcess) -> list[str]:
        rank = self._announcements.rank_of(worker.number)
        return [str(worker.number), "" if rank is None else str(rank)]

    def _segment_metrics(self, living: list[WorkerProcess]) -> Iterator[Metric]:
        steps = GaugeMetricFamily(
            "keepstep_worker_step", "Steps that the worker has committed.", labels=WORKER
        )
        generation = GaugeMetricFamily(
            "keepstep_worker_generation", "The worker's current generation.", labels=WORKER
        )
        collectives = CounterMetricFamily(
            "keepstep_worker_collectives", "Collectives that the worker has entered.", labels=WORKER
        )
        phase = GaugeMetricFamily(
            "keepstep_worker_phase_seconds",
            "How long the worker's main thread has been in its phase.",
            labels=[*WORKER, "phase"],
        )
        step_s = SummaryMetricFamily(
            "keepstep_worker_step_seconds", "Time from one commit to the next.", labels=WORKER
        )
        gate_s = SummaryMetricFamily(
            "keepstep_worker_gate_seconds",
            "Time in successful commit barriers, spent saving per-rank state and waiting for the "
            "slowest rank.",
            labels=WORKER,
        )
        record = GaugeMetricFamily(
            "keepstep_worker_record_bytes", "Size of the worker's latest state record.", labels=WORKER
        )
        for worker in living:
            labels, segment = self._labels(worker), worker.segment
            sums = segment.sums()
            steps.add_metric(labels, segment.step)
            generation.add_metric(labels, segment.generation)
            collectives.add_metric(labels, segment.collectives)
            lasted_s = max(0.0, (time.monotonic_ns() - segment.phase_since_ns) / 1e9)
            phase.add_metric([*labels, phase_name(segment).lower()], lasted_s)
            step_s.add_metric(labels, count_value=sums.steps, sum_value=sums.steps_s)
            gate_s.add_metric(labels, count_value=sums.gates, sum_value=sums.gates_s)
            record.add_metric(labels, sums.record_bytes)
        yield from (steps, generation, collectives, phase, step_s, gate_s, record)

    def _overhead_metric(self, living: list[WorkerProcess]) -> Metric:
        overhead_s = CounterMetricFamily(
            "keepstep_worker_overhead_seconds",
            "Time that Keepstep has added to the worker's steps, without waits for other ranks.",
            labels=[*WORKER, "cause"],
        )
        for worker in living:
            for cause, time_s in worker.segment.overhead().by_cause_s.items():
                overhead_s.add_metric([*self._labels(worker), cause], time_s)
        return overhead_s

    def _process_metrics(self, living: list[WorkerProcess]) -> Iterator[Metric]:
        cpu = CounterMetricFamily(
            "keepstep_worker_cpu_seconds", "CPU time of the worker's process.", labels=WORKER
        )
        memory = GaugeMetricFamily(
            "keepstep_worker_resident_bytes", "Resident memory of the worker's process.", labels=WORKER
        )
        for worker in living:
            pid = worker.pid
            found, statm = procfs.stat(pid), procfs.read(pid, "statm", 256)
            if found is None or not statm:
                continue  # the process has just exited
            labels = self._labels(worker)
            cpu.add_metric(labels, found.cpu_ticks / _TICKS_PER_S)
            memory.add_metric(labels, int(statm.split()[1]) * _PAGE_BYTES)
        yield from (cpu, memory)


def create_metrics_listener(
    config: AgentConfig,
    workers: NodeWorkers,
    announcements: AnnouncedMembership,
    controller: ControllerConnection,
    mirror_usage: MirrorUsage,
) -> MetricsListener:
    """Create the metrics listener. It opens no port unless one is configured."""
    metrics = NodeMetrics(config.node, config.slots, workers, announcements, controller, mirror_usage)
    return MetricsListener(config.metrics, config.token, metrics.text, CONTENT_TYPE)


class _FunctionCollector(Collector):
    """Adapts a function to prometheus-client's collector interface."""

    def __init__(self, families: Callable[[], Iterator[Metric]]) -> None:
        self._families = families

    def collect(self) -> Iterator[Metric]:
        yield from self._families()

    def describe(self) -> Iterator[Metric]:
        """Yield nothing, so that registration does not collect before any worker exists."""
        yield from ()
