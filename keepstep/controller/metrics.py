"""The controller's Prometheus metrics, computed from the job's snapshot on each GET /metrics.

No series is labeled by rank or worker, so cardinality does not depend on job size; the agents export
per-worker metrics. See docs/reference/metrics.md.
"""

from __future__ import annotations

import bisect
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
    SummaryMetricFamily,
)
from prometheus_client.registry import Collector

from keepstep import __version__, clock
from keepstep.core import actions as act
from keepstep.core import events as evt
from keepstep.core.directories import CHECKPOINT_DIRECTORY, RUN_DIRECTORY
from keepstep.core.state.incident import CAUSES, RESOLUTIONS
from keepstep.ledger.incidents import PHASES, resumed_inexactly

if TYPE_CHECKING:
    from keepstep.ledger.store import Ledger

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
JOB_STATES = ("setup", "running", "recovering", "migrating", "rehearsing", "waiting", "finished", "failed")
READINESS = ("hot", "warm", "starting")
NODE_STATES = ("connected", "silent", "disconnected", "lost")
STEP_BUCKETS_S = (0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 100.0, 300.0)


def checkpoint_metrics(snapshot: Mapping[str, Any]) -> Iterator[Metric]:
    """Yield the metric families for a snapshot of the state machine."""
    found = snapshot.get("checkpoints") or {}
    newest = found.get("newest") or {}
    saves = CounterMetricFamily("keepstep_checkpoints", "Checkpoint saves by outcome.", labels=["outcome"])
    for outcome in ("saved", "failed"):
        saves.add_metric([outcome], found.get(outcome, 0))
    yield saves
    yield GaugeMetricFamily(
        "keepstep_checkpoint_failing",
        "1 if the last save failed or none is possible, else 0.",
        bool(found.get("last_error") or found.get("obstacle")),
    )
    for name, key, text in (
        ("step", "step", "Step of the newest checkpoint."),
        ("bytes", "bytes", "Size of the newest checkpoint that this run saved."),
        ("seconds", "seconds", "Duration of the last save, from its start to its manifest."),
        ("stall_seconds", "stall_s", "Training time that the last save cost on the slowest rank."),
    ):
        yield GaugeMetricFamily(f"keepstep_checkpoint_{name}", text, newest.get(key, 0))
    loads = CounterMetricFamily(
        "keepstep_checkpoint_loads",
        "Resumes of an earlier run, and rollbacks within this one.",
        labels=["kind"],
    )
    loads.add_metric(["resume"], found.get("resumes", 0))
    loads.add_metric(["rollback"], found.get("rollbacks", 0))
    yield loads
    yield CounterMetricFamily(
        "keepstep_checkpoint_steps_lost",
        "Committed steps that those resumes and rollbacks lost.",
        found.get("steps_lost", 0),
    )


def _directory_metric(problems: Iterable[Mapping[str, Any]]) -> Metric:
    counts = Counter(problem["directory"] for problem in problems)
    metric = GaugeMetricFamily(
        "keepstep_directory_problems",
        "Problems that the nodes have found by trying the checkpoint or run directory.",
        labels=["directory"],
    )
    for directory in (CHECKPOINT_DIRECTORY, RUN_DIRECTORY):
        metric.add_metric([directory], counts[directory])
    return metric


class EventCounters:
    """Counters that cannot be derived from a snapshot. The controller updates them on every event."""

    def __init__(self) -> None:
        self.steps_committed = 0
        self.step_counts = [0] * (len(STEP_BUCKETS_S) + 1)
        self.step_seconds = 0.0
        self.entries_lost = 0
        self._published = 0
        self._generation = -1
        self._published_s: float | None = None

    def on_event(self, event: evt.Event, actions: Iterable[act.Action], now_s: float) -> None:
        """Update the committed step count and the step time histogram from progress events."""
        if isinstance(event, evt.Progressed | evt.NodeProgressed):
            self._progressed(event.published, now_s)
        else:
            for action in actions:
                if isinstance(action, act.Announce) and action.generation.number > self._generation:
                    self._generation = action.generation.number
                    if action.generation.fresh:  # the job starts or restarts
                        self._published, self._published_s = action.generation.start_step, None

    def _progressed(self, published: int, now_s: float) -> None:
        steps = published - self._published
        if steps <= 0:
            return
        if self._published_s is not None and self._published:
            each_s = (now_s - self._published_s) / steps
            self.step_counts[bisect.bisect_left(STEP_BUCKETS_S, each_s)] += steps
            self.step_seconds += each_s * steps
        self.steps_committed += steps
        self._published, self._published_s = published, now_s


class JobMetrics:
    """Renders /metrics. `snapshot()` returns the state machine's snapshot."""

    def __init__(
        self,
        *,
        job: str,
        mode: str,
        counters: EventCounters,
        ledger: Ledger,
        snapshot: Callable[[], Mapping[str, Any]],
        incidents: Callable[[], Iterable[Mapping[str, Any]]],
        agents: Callable[[], tuple[int, int]],
        webhook: Callable[[], Mapping[str, int]] = dict,
        overhead: Callable[[], Mapping[str, Any] | None] = lambda: None,
        directory_problems: Callable[[], Iterable[Mapping[str, Any]]] = tuple,
    ) -> None:
        self._job, self._mode = job, mode
        self._counters, self._ledger = counters, ledger
        self._snapshot, self._incidents, self._agents = snapshot, incidents, agents
        self._overhead = overhead
        self._directory_problems = directory_problems
        self.webhook = webhook
        self.network: Callable[[], Iterable[Metric]] = tuple  # replaced if the fleet monitor is on
        self._registry = CollectorRegistry()
        self._registry.register(_CallbackCollector(self.families))

    def text(self) -> bytes:
        """Return the metrics in the Prometheus text format."""
        return generate_latest(self._registry)

    def families(self) -> Iterator[Metric]:
        """Yield all metric families."""
        snapshot = self._snapshot()
        yield from self._job_metrics(snapshot)
        yield from self._step_metrics(snapshot)
        yield from _worker_metrics(snapshot)
        yield from _mirror_metrics(snapshot["mirrors"])
        yield from _incident_metrics(list(self._incidents()), snapshot)
        yield from checkpoint_metrics(snapshot)
        yield _directory_metric(self._directory_problems())
        yield from self._controller_metrics(snapshot)
        yield from self.network()

    def _job_metrics(self, snapshot: Mapping[str, Any]) -> Iterator[Metric]:
        info = GaugeMetricFamily(
            "keepstep_job_info", "Always 1; the labels identify the job.", labels=["name", "mode", "version"]
        )
        info.add_metric([self._job, self._mode, __version__], 1)
        yield info
        state = GaugeMetricFamily(
            "keepstep_job_state", "1 for the job's current state, 0 for the others.", labels=["state"]
        )
        for name in JOB_STATES:
            state.add_metric([name], snapshot["state"] == name)
        yield state
        yield GaugeMetricFamily("keepstep_world_size", "Number of ranks in the job.", snapshot["world_size"])
        yield GaugeMetricFamily(
            "keepstep_world_size_max",
            "Number of ranks on the largest number of nodes that --nnodes allows.",
            max(snapshot.get("size_range") or [snapshot["world_size"]]),
        )
        number = snapshot["generation"]
        yield GaugeMetricFamily(
            "keepstep_generation",
            "Latest generation (assignment of ranks to workers); -1 before the first.",
            -1 if number is None else number,
        )
        protection_state, observe = snapshot["protection"], str(int(snapshot["observe"]))
        protection = GaugeMetricFamily(
            "keepstep_protection",
            "1 if the job can recover from the failure of any rank, else 0. Absent until the script has chosen a mode.",
            labels=["observe"],
        )
        off = not protection_state["on"] and not protection_state["starting"]
        if off or protection_state["on"]:
            protection.add_metric([observe], int(not off))
        yield protection
        unprotected = len(protection_state["ranks"]) or snapshot["world_size"] if off else 0
        yield GaugeMetricFamily(
            "keepstep_unprotected_ranks", "Ranks whose failure would end the job.", unprotected
        )
        yield GaugeMetricFamily(
            "keepstep_unkept_ranks",
            "Ranks whose per-rank state should have a backup on another node but does not.",
            len(snapshot["unkept_ranks"]),
        )
        waiting = snapshot["waiting"]
        waited_s = 0.0 if waiting is None else max(0.0, clock.running_s() - waiting["since_s"])
        yield GaugeMetricFamily(
            "keepstep_waiting_seconds",
            "Time the job has been waiting for workers; 0 if it is not waiting.",
            waited_s,
        )

    def _step_metrics(self, snapshot: Mapping[str, Any]) -> Iterator[Metric]:
        counters = self._counters
        yield CounterMetricFamily(
            "keepstep_steps_committed", "Steps that all ranks have committed.", counters.steps_committed
        )
        yield GaugeMetricFamily(
            "keepstep_step", "Latest step that all ranks are known to have committed.", snapshot["published"]
        )
        buckets, total = [], 0
        for bound, count in zip((*map(str, STEP_BUCKETS_S), "+Inf"), counters.step_counts, strict=True):
            total += count
            buckets.append((bound, total))
        yield HistogramMetricFamily(
            "keepstep_step_seconds",
            "Time between committed steps, averaged per progress report.",
            buckets=buckets,
            sum_value=counters.step_seconds,
        )
        added = GaugeMetricFamily(
            "keepstep_overhead_added_ratio",
            "Time that Keepstep has added since the controller started, relative to the steps without it. "
            "The causes add up to the overhead.",
            labels=["cause"],
        )
        shares = GaugeMetricFamily(
            "keepstep_overhead_ratio",
            "Keepstep's share of the slowed steps since the controller started, from 0 to 1.",
            labels=["cause"],
        )
        if (overhead := self._overhead()) is not None:
            for cause, share in overhead["by_cause"].items():
                shares.add_metric([cause], share)
                added.add_metric([cause], overhead["added_by_cause"][cause])
        yield added
        yield shares

    def _controller_metrics(self, snapshot: Mapping[str, Any]) -> Iterator[Metric]:
        connected, late = self._agents()
        yield GaugeMetricFamily(
            "keepstep_agents_connected", "Agents that are currently connected.", connected
        )
        yield CounterMetricFamily(
            "keepstep_heartbeats_late",
            "Heartbeats and other agent messages that arrived later than expected.",
            late,
        )
        nodes = GaugeMetricFamily(
            "keepstep_nodes", "Nodes by the connection state of their agent.", labels=["state"]
        )
        for name, count in {
            **dict.fromkeys(NODE_STATES, 0),
            **Counter(str(node["state"]) for node in snapshot["nodes"]),
        }.items():
            nodes.add_metric([name], count)
        yield nodes
        ledger = self._ledger
        yield CounterMetricFamily(
            "keepstep_ledger_entries", "Entries written to the ledger.", ledger.entries_written
        )
        yield SummaryMetricFamily(
            "keepstep_ledger_write_seconds",
            "Duration of ledger writes. One write covers all pending entries.",
            count_value=ledger.writes,
            sum_value=ledger.write_seconds,
        )
        yield GaugeMetricFamily(
            "keepstep_ledger_lost",
            "1 while the ledger lacks entries because a write failed, else 0.",
            int(snapshot["ledger_lost"]),
        )
        yield CounterMetricFamily(
            "keepstep_ledger_entries_lost",
            "Entries that could not be written to the ledger.",
            self._counters.entries_lost,
        )
        deliveries = self.webhook()
        calls = CounterMetricFamily(
            "keepstep_webhook_calls",
            "Webhook deliveries by outcome.",
            labels=["outcome"],
        )
        for outcome in ("delivered", "retried", "dropped"):
            calls.add_metric([outcome], deliveries.get(outcome, 0))
        yield calls
        yield GaugeMetricFamily(
            "keepstep_webhook_waiting",
            "Webhook messages waiting for delivery.",
            deliveries.get("waiting", 0),
        )


def _worker_metrics(snapshot: Mapping[str, Any]) -> Iterator[Metric]:
    yield GaugeMetricFamily(
        "keepstep_ranks_playing", "Ranks that have a live worker.", snapshot["ranks_playing"]
    )
    found = Counter(row.get("readiness") or "starting" for row in snapshot["spares"])
    spares = GaugeMetricFamily(
        "keepstep_spares",
        "Spare workers by readiness, without those on drained or unresponsive nodes.",
        labels=["readiness"],
    )
    for name in READINESS:
        spares.add_metric([name], found.get(name, 0))
    yield spares
    yield GaugeMetricFamily(
        "keepstep_spares_wanted", "Configured number of spares.", snapshot["spares_wanted"]
    )
    yield GaugeMetricFamily(
        "keepstep_slots_free", "Slots on which a worker could start.", len(snapshot["free_slots"])
    )
    yield CounterMetricFamily(
        "keepstep_worker_restarts",
        "Workers started because no spare was available, plus restarts of all workers.",
        snapshot["restarts"],
    )


def _mirror_metrics(mirrors: Mapping[str, Any]) -> Iterator[Metric]:
    yield GaugeMetricFamily(
        "keepstep_mirrored_ranks", "Ranks whose mirror reaches their last committed step.", mirrors["covered"]
    )
    yield GaugeMetricFamily(
        "keepstep_uncovered_ranks",
        "Ranks that should have a mirror, but none reaches their last committed step.",
        len(mirrors["uncovered_ranks"]),
    )
    yield GaugeMetricFamily(
        "keepstep_locally_mirrored_ranks",
        "Mirrored ranks whose mirror is on their own node, and would be lost with it.",
        len(mirrors["local_ranks"]),
    )
    yield GaugeMetricFamily(
        "keepstep_mirror_memory_bytes",
        "The most host memory that all mirrors hold together.",
        mirrors["memory_bytes"],
    )
    yield GaugeMetricFamily(
        "keepstep_mirror_step_bytes",
        "Bytes that all ranks send to their mirrors in one step.",
        mirrors["step_bytes"],
    )


def _incident_metrics(incidents: list[Mapping[str, Any]], snapshot: Mapping[str, Any]) -> Iterator[Metric]:
    closed = [item for item in incidents if item.get("closed_s") is not None]
    counts = Counter((str(item.get("cause")), str(item.get("resolution"))) for item in closed)
    by_kind = CounterMetricFamily(
        "keepstep_incidents",
        "Closed incidents by cause and resolution.",
        labels=["cause", "resolution"],
    )
    for cause in CAUSES:
        for resolution in RESOLUTIONS:
            by_kind.add_metric([cause, resolution], counts.get((cause, resolution), 0))
    yield by_kind
    open_incident = snapshot["incident"]
    yield GaugeMetricFamily(
        "keepstep_incident_open", "1 while an incident is open, else 0.", int(open_incident is not None)
    )
    stalled_s = sum(float(item.get("total_s") or 0.0) for item in closed)
    if open_incident is not None:
        stalled_s += max(
            0.0, clock.running_s() - min(open_incident["first_evidence_s"], open_incident["opened_s"])
        )
    yield CounterMetricFamily(
        "keepstep_stall_seconds",
        "Time spent in incidents, from the first sign of failure until training resumed.",
        stalled_s,
    )
    phases = SummaryMetricFamily(
        "keepstep_incident_phase_seconds",
        "Time spent in each phase of closed incidents.",
        labels=["phase"],
    )
    for phase in PHASES:
        spent_s = sum(float((item.get("phases_s") or {}).get(phase, 0.0)) for item in closed)
        phases.add_metric([phase], count_value=len(closed), sum_value=spent_s)
    yield phases
    for name, key, text in (
        ("keepstep_steps_lost", "steps_lost", "Committed steps lost in incidents."),
        ("keepstep_steps_recomputed", "steps_recomputed", "Steps recomputed after incidents."),
        ("keepstep_transfer_bytes", "transfer_bytes", "Bytes of state copied to replacements."),
    ):
        yield CounterMetricFamily(name, text, sum(int(item.get(key) or 0) for item in closed))
    inexact = sum(map(resumed_inexactly, closed))
    yield CounterMetricFamily(
        "keepstep_incidents_inexact", "Incidents after which training did not resume bit-exactly.", inexact
    )
    yield CounterMetricFamily(
        "keepstep_incidents_unverified",
        "Incidents in transparent mode that began before a census and a drill had passed, or after one had failed.",
        sum("unverified" in item for item in closed),
    )


class _CallbackCollector(Collector):
    """Adapter that makes prometheus-client call `families` on each scrape."""

    def __init__(self, families: Callable[[], Iterator[Metric]]) -> None:
        self._families = families

    def collect(self) -> Iterator[Metric]:
        yield from self._families()

    def describe(self) -> Iterator[Metric]:
        """Yield nothing, so that registration does not collect before a snapshot exists."""
        yield from ()
