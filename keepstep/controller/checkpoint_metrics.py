"""The Prometheus metrics about checkpoints. They are 0 in a job that saves none."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric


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
