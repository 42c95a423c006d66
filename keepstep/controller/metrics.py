"""The controller's Prometheus metrics, computed from the job's snapshot on each GET /metrics.

No series is labeled by rank or worker, so cardinality does not depend on job size; the agents export
per-worker metrics. See docs/metrics.md.
"""

from __future__ import annotations

import bisect
import time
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

from keepstep import __version__
from keepstep.core import actions as act
from keepstep.core import events as evt
from keepstep.core.state.incident import CAUSES, RESOLUTIONS
from keepstep.ledger.incidents import PHASES

if TYPE_CHECKING:
    from keepstep.ledger.store import Ledger

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
JOB_STATES = ("setup", "running", "recovering", "migrating", "waiting", "finished", "failed")
READINESS = ("hot", "warm", "starting")
NODE_STATES = ("connected", "silent", "disconnected", "lost")
STEP_BUCKETS_S = (0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 100.0, 300.0)


class Meter:
    """Counters that cannot be derived from a snapshot. The controller updates them on every event."""

    def __init__(self) -> None:
        self.steps_committed = 0
        self.step_counts = [0] * (len(STEP_BUCKETS_S) + 1)
        self.step_seconds = 0.0
        self.entries_lost = 0
        self._published = 0
        self._published_s: float | None = None

    def saw(self, event: evt.Event, actions: Iterable[act.Action], now_s: float) -> None:
        """Update the committed step count and the step time histogram from progress events."""
        if isinstance(event, evt.Progressed | evt.NodeProgressed):
            self._progressed(event.published, now_s)
        elif any(isinstance(action, act.Announce) and action.generation.fresh for action in actions):
            self._published, self._published_s = 0, None  # the job restarts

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
        meter: Meter,
        ledger: Ledger,
        picture: Callable[[], Mapping[str, Any]],
        incidents: Callable[[], Iterable[Mapping[str, Any]]],
        agents: Callable[[], tuple[int, int]],
        webhook: Callable[[], Mapping[str, int]] = dict,
    ) -> None:
        self._job, self._mode = job, mode
        self._meter, self._ledger = meter, ledger
        self._picture, self._incidents, self._agents = picture, incidents, agents
        self.webhook = webhook
        self._registry = CollectorRegistry()
        self._registry.register(_Collected(self.families))

    def text(self) -> bytes:
        """Return the metrics in the Prometheus text format."""
        return generate_latest(self._registry)

    def families(self) -> Iterator[Metric]:
        """Yield all metric families."""
        picture = self._picture()
        yield from self._of_job(picture)
        yield from self._of_steps(picture)
        yield from _of_workers(picture)
        yield from _of_incidents(list(self._incidents()), picture)
        yield from self._of_bookkeeping(picture)

    def _of_job(self, picture: Mapping[str, Any]) -> Iterator[Metric]:
        info = GaugeMetricFamily(
            "keepstep_job_info", "Always 1; the labels identify the job.", labels=["name", "mode", "version"]
        )
        info.add_metric([self._job, self._mode, __version__], 1)
        yield info
        state = GaugeMetricFamily(
            "keepstep_job_state", "1 for the job's current state, 0 for the others.", labels=["state"]
        )
        for name in JOB_STATES:
            state.add_metric([name], picture["state"] == name)
        yield state
        yield GaugeMetricFamily("keepstep_world_size", "Number of ranks in the job.", picture["world_size"])
        number = picture["generation"]
        yield GaugeMetricFamily(
            "keepstep_generation",
            "Latest generation (assignment of ranks to workers); -1 before the first.",
            -1 if number is None else number,
        )
        shield, observe = picture["protection"], str(int(picture["observe"]))
        protection = GaugeMetricFamily(
            "keepstep_protection",
            "1 if the job can recover from the failure of any rank, else 0.",
            labels=["observe"],
        )
        protection.add_metric([observe], int(shield["on"]))
        yield protection
        bare = 0 if shield["on"] else len(shield["ranks"]) or picture["world_size"]
        yield GaugeMetricFamily("keepstep_unprotected_ranks", "Ranks whose failure would end the job.", bare)
        yield GaugeMetricFamily(
            "keepstep_unkept_ranks",
            "Ranks whose per-rank state should have a backup on another node but does not.",
            len(picture["unkept_ranks"]),
        )
        waiting = picture["waiting"]
        waited_s = 0.0 if waiting is None else max(0.0, time.monotonic() - waiting["since_s"])
        yield GaugeMetricFamily(
            "keepstep_waiting_seconds",
            "Time the job has been waiting for workers; 0 if it is not waiting.",
            waited_s,
        )

    def _of_steps(self, picture: Mapping[str, Any]) -> Iterator[Metric]:
        meter = self._meter
        yield CounterMetricFamily(
            "keepstep_steps_committed", "Steps that all ranks have committed.", meter.steps_committed
        )
        yield GaugeMetricFamily(
            "keepstep_step", "Latest step that all ranks are known to have committed.", picture["published"]
        )
        buckets, total = [], 0
        for bound, count in zip((*map(str, STEP_BUCKETS_S), "+Inf"), meter.step_counts, strict=True):
            total += count
            buckets.append((bound, total))
        yield HistogramMetricFamily(
            "keepstep_step_seconds",
            "Time between committed steps, averaged per progress report.",
            buckets=buckets,
            sum_value=meter.step_seconds,
        )

    def _of_bookkeeping(self, picture: Mapping[str, Any]) -> Iterator[Metric]:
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
            **Counter(str(node["state"]) for node in picture["nodes"]),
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
            "1 once a ledger write has failed, else 0.",
            int(picture["ledger_lost"]),
        )
        yield CounterMetricFamily(
            "keepstep_ledger_entries_lost",
            "Entries that could not be written to the ledger.",
            self._meter.entries_lost,
        )
        told = self.webhook()
        calls = CounterMetricFamily(
            "keepstep_webhook_calls",
            "Webhook deliveries by outcome.",
            labels=["outcome"],
        )
        for outcome in ("delivered", "retried", "dropped"):
            calls.add_metric([outcome], told.get(outcome, 0))
        yield calls
        yield GaugeMetricFamily(
            "keepstep_webhook_waiting",
            "Webhook messages waiting for delivery.",
            told.get("waiting", 0),
        )


def _of_workers(picture: Mapping[str, Any]) -> Iterator[Metric]:
    yield GaugeMetricFamily(
        "keepstep_ranks_playing", "Ranks that have a live worker.", picture["ranks_playing"]
    )
    found = Counter(row.get("readiness") or "starting" for row in picture["spares"])
    spares = GaugeMetricFamily("keepstep_spares", "Spare workers by readiness.", labels=["readiness"])
    for name in READINESS:
        spares.add_metric([name], found.get(name, 0))
    yield spares
    yield GaugeMetricFamily(
        "keepstep_spares_wanted", "Configured number of spares.", picture["spares_wanted"]
    )
    yield GaugeMetricFamily("keepstep_slots_free", "Slots without a worker.", len(picture["free_slots"]))
    yield CounterMetricFamily(
        "keepstep_worker_restarts",
        "Workers started because no spare was available, plus restarts of all workers.",
        picture["restarts"],
    )


def _of_incidents(incidents: list[Mapping[str, Any]], picture: Mapping[str, Any]) -> Iterator[Metric]:
    closed = [one for one in incidents if one.get("closed_s") is not None]
    counts = Counter((str(one.get("cause")), str(one.get("resolution"))) for one in closed)
    by_kind = CounterMetricFamily(
        "keepstep_incidents",
        "Closed incidents by cause and resolution.",
        labels=["cause", "resolution"],
    )
    for cause in CAUSES:
        for resolution in RESOLUTIONS:
            by_kind.add_metric([cause, resolution], counts.get((cause, resolution), 0))
    yield by_kind
    still = picture["incident"]
    yield GaugeMetricFamily(
        "keepstep_incident_open", "1 while an incident is open, else 0.", int(still is not None)
    )
    stalled_s = sum(float(one.get("total_s") or 0.0) for one in closed)
    if still is not None:
        stalled_s += max(0.0, time.monotonic() - min(still["first_evidence_s"], still["opened_s"]))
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
        spent_s = sum(float((one.get("phases_s") or {}).get(phase, 0.0)) for one in closed)
        phases.add_metric([phase], count_value=len(closed), sum_value=spent_s)
    yield phases
    for name, key, text in (
        ("keepstep_steps_lost", "steps_lost", "Committed steps lost in incidents."),
        ("keepstep_steps_recomputed", "steps_recomputed", "Steps recomputed after incidents."),
        ("keepstep_transfer_bytes", "transfer_bytes", "Bytes of state copied to replacements."),
    ):
        yield CounterMetricFamily(name, text, sum(int(one.get(key) or 0) for one in closed))
    inexact = sum(one.get("bit_exact") is False for one in closed)
    yield CounterMetricFamily(
        "keepstep_incidents_inexact", "Incidents after which training did not resume bit-exactly.", inexact
    )


class _Collected(Collector):
    """Adapter that makes prometheus-client call `families` on each scrape."""

    def __init__(self, families: Callable[[], Iterator[Metric]]) -> None:
        self._families = families

    def collect(self) -> Iterator[Metric]:
        yield from self._families()

    def describe(self) -> Iterator[Metric]:
        """Yield nothing, so that registration does not collect before a snapshot exists."""
        yield from ()
