"""The JSON documents that the dashboard's page polls. Each is loaded only on request, and at its own pace."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from keepstep.client.job import Job, controller_of, get_json, incidents_of_run, replicas_of
from keepstep.client.ledgers import read_all
from keepstep.client.network import MonitorOffError, network_document
from keepstep.client.views.health import format_reading
from keepstep.client.views.status import summary_lines
from keepstep.core.accounting.guarantee import Terms, report
from keepstep.core.events import SEVERITIES
from keepstep.core.state.incident_text import incident_title
from keepstep.dashboard.feed import Feed, UnavailableError
from keepstep.dashboard.figures import figures
from keepstep.dashboard.follower import JobFollower, JobStatus
from keepstep.dashboard.network import network_panels
from keepstep.dashboard.protection import protection_document
from keepstep.dashboard.stats import RunStats
from keepstep.dashboard.steps import StepHistory
from keepstep.ledger.rundir import RunDirectory

Document = dict[str, Any]

BRIEF_S = 0.3  # how long a fast document waits for a slow part
PATIENT_S = 8.0
FINAL_S = 120.0  # the page asks only once after the job's end
# Queries that grow with the job block the controller. This keeps each below 2% of its time.
HEAVY_BACKOFF = 50.0
MAX_READINGS = 8


def health_document(report: Mapping[str, Any]) -> dict[str, Any]:
    """Summarize a response of the controller's `/api/health`, whose readings are sorted by severity."""
    nodes = {name: _node(node, report["now_s"]) for name, node in report["nodes"].items()}
    return {"dry_run": report["dry_run"], "nodes": nodes}


def _node(node: Mapping[str, Any], now_s: float) -> dict[str, Any]:
    readings = [one for one in node["readings"] if one["kind"] != "source"]
    slots = {
        slot: {"severity": severity, "verdict": found["verdict"]}
        for slot, found in node["slots"].items()
        if (severity := _worst(one for one in readings if one["slot"] == int(slot))) != "info"
        or found["verdict"]
    }
    shown = [
        {
            "text": format_reading(one),
            "age_s": max(0.0, now_s - one["seen_s"]),
            **{key: one[key] for key in ("severity", "slot", "source")},
        }
        for one in readings[:MAX_READINGS]
    ]
    return {"severity": _worst(readings), "verdict": node["verdict"], "slots": slots, "readings": shown}


def _worst(readings: Iterable[Mapping[str, Any]]) -> str:
    return str(max((one["severity"] for one in readings), key=SEVERITIES.index, default="info"))


class Documents:
    """The documents of one job. Each method blocks, is thread-safe, and may raise UnavailableError.

    Args:
        node_dirs: Other nodes' run directories, for their step reports.
    """

    def __init__(self, job: Job, node_dirs: Sequence[Path] = ()) -> None:
        self._folders = list(node_dirs)
        if isinstance(job, RunDirectory):
            job = job.root()
            self._folders.insert(0, job.path)
        self._history: StepHistory | None = None
        self._history_of: Hashable = None
        self._snapshot = Feed(JobFollower(job).poll, interval_s=0.25, backoff=20, max_pause_s=1.0)
        self._incidents = Feed(lambda: incidents_of_run(self._job()), interval_s=1.5, backoff=HEAVY_BACKOFF)
        self._replicas = Feed(lambda: replicas_of(self._job()), interval_s=5, backoff=HEAVY_BACKOFF)
        self._health = Feed(self._load_health, interval_s=3, backoff=HEAVY_BACKOFF)
        self._network = Feed(self._load_network, interval_s=3, backoff=20)
        self._guarantee = Feed(self._load_guarantee, interval_s=8, backoff=20)
        self._steps = Feed(self._load_steps, interval_s=1, backoff=4)

    def snapshot(self) -> JobStatus:
        return self._snapshot.get(patience_s=PATIENT_S)

    def state(self) -> Document:
        snapshot, replicas = self.snapshot(), None
        status = snapshot.status
        if status["state"] == "running":  # a recovery must not wait for this query
            with contextlib.suppress(UnavailableError):
                replicas = self._replicas.get(status["generation"], patience_s=BRIEF_S)
        return {
            "now_s": time.time(),
            "status": status,
            "incident_title": status["incident"] and incident_title(status["incident"]),
            "connection": snapshot.connection,
            "notices": snapshot.notices,
            "protection": protection_document(snapshot, replicas),
            "summary": summary_lines(status) if snapshot.connection != "down" else [],
        }

    def incidents(self) -> Document:
        return {"incidents": self._incidents.get(_version(self.snapshot()), patience_s=PATIENT_S)}

    def figures(self) -> Document:
        snapshot = self.snapshot()
        patience_s = FINAL_S if snapshot.connection == "ended" else BRIEF_S if self._history else PATIENT_S
        stats, ranks, complete = self._steps.get(_version(snapshot), patience_s=patience_s)
        # The curves may lag, but the incidents must not.
        document = figures(replace(stats, status=snapshot.status, incidents=self.incidents()["incidents"]))
        if not complete:
            document["notes"].insert(0, "Earlier steps are still being read: the figures are incomplete.")
        sampled = 0 < len(ranks) < snapshot.status["world_size"]
        return {**document, "sampled_ranks": ranks if sampled else None}

    def health(self) -> Document:
        return self._health.get(self.snapshot().connection, patience_s=PATIENT_S)

    def network(self) -> Document:
        return self._network.get(self.snapshot().connection, patience_s=PATIENT_S)

    def guarantee(self) -> Document:
        return self._guarantee.get(_version(self.snapshot()), patience_s=PATIENT_S)

    def _job(self) -> Job:
        return self.snapshot().job

    def _load_steps(self) -> tuple[RunStats, list[int], bool]:
        snapshot = self.snapshot()
        run = (snapshot.status["started_s"], snapshot.status["world_size"])
        if self._history is None or run != self._history_of:  # a new run may reuse the directory or address
            self._history, self._history_of = StepHistory(snapshot, self._folders), run
        complete = self._history.update(snapshot)
        stats = self._history.stats(snapshot.status, self.incidents()["incidents"])
        return stats, self._history.ranks, complete

    def _load_health(self) -> Document:
        snapshot = self.snapshot()
        if snapshot.connection != "live":
            return {"dry_run": False, "nodes": {}}
        return health_document(get_json(controller_of(snapshot.job), "/api/health"))

    def _load_network(self) -> Document:
        job = self._job()
        try:
            return network_panels(network_document(job, "matrix"), network_document(job, "diagnosis"))
        except MonitorOffError:
            return {"enabled": False, "hint": "Start the job with --net-monitor to measure its network."}

    def _load_guarantee(self) -> Document:
        job, now_s = self._job(), time.time()
        if not isinstance(job, RunDirectory):
            hint = "The guarantee is computed from the ledger: open the controller's run directory to see it."
            return {"report": None, "hint": hint}
        summaries, histories = read_all([job.ledger], now_s)
        found = report(histories, Terms(), 0.0, math.inf, now_s)
        is_open = (self.snapshot().status["incident"] or {}).get("state") == "open"
        return {"report": {**found, "ledgers": summaries}, "incident_open": is_open}


def _version(snapshot: JobStatus) -> Hashable:
    """Return a value that changes when an incident opens or closes, or the connection changes."""
    status = snapshot.status
    return (
        snapshot.connection,
        status["started_s"],
        status["incidents"],
        (status["incident"] or {}).get("state"),
    )
