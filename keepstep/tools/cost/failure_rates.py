"""Derive a failure rate from the options, a job's ledger or a failure trace."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from keepstep.config.units import duration_s
from keepstep.errors import UsageError
from keepstep.tools.cost.inputs import DAY_H, FailureRate

if TYPE_CHECKING:
    from keepstep.core.accounting.classify import FailureRecord

DEFAULT_PER_1000_NODE_DAYS = 6.5


def job_mttf_h(given: dict[str, Any], gpus: int, node_gpus: int, per_job_day: float) -> float:
    """Return the job's mean time to failure in hours, from the one rate option that was given."""
    names = [name for name, value in given.items() if value is not None]
    if len(names) > 1:
        raise UsageError(f"{' and '.join(names)} are mutually exclusive")
    name = names[0] if names else "--failures-per-1000-node-days"
    value: Any = given[name] if names else DEFAULT_PER_1000_NODE_DAYS
    if name == "--failures-per-1000-node-days":
        per_node_day = value / 1000
    elif name == "--failures-per-gpu-hour":
        per_node_day = value * node_gpus * DAY_H
    elif name == "--mttf":
        length_h = duration_s(value, "--mttf") / 3600
        if length_h <= 0:
            raise UsageError("--mttf must be above 0")
        per_node_day = DAY_H / length_h / (gpus / node_gpus)
    else:
        read = of_ledger if name == "--ledger" else of_trace
        per_node_day = read(Path(value)) * node_gpus * DAY_H
    return FailureRate(per_node_day=per_node_day, per_job_day=per_job_day).mttf_h(gpus / node_gpus)


def of_ledger(place: Path) -> float:
    """Return the failures per GPU-hour over the period of a ledger. `place` may be its run directory.

    Failures are counted as in the guarantee report, which includes migrations after a health warning.
    """
    from keepstep.core.accounting.job_history import read_history
    from keepstep.ledger.store import LedgerReader
    from keepstep.tools.guarantee.ledgers import ledger_at

    path = ledger_at(place)
    with LedgerReader(path) as reader:
        entries = reader.entries()
    history = read_history(
        ((one.sequence, one.time_s, one.kind, one.value()) for one in entries), time.time()
    )
    span_h = (entries[-1].time_ns - entries[0].time_ns) / 3.6e12 if entries else 0.0
    return _rate(sum(map(_failed, history.failures)), span_h, history.world_size, path)


def _failed(seen: FailureRecord) -> bool:
    """Return whether this counts as a failure. An open incident does, unless it is a requested migration."""
    from keepstep.core.accounting.classify import classify

    if not seen.closed:
        seen = replace(seen, closed=True, incident={**seen.incident, "resolution": "moved"})
    return classify(seen).counted


def of_trace(path: Path) -> float:
    """Return the failures per GPU-hour of a trace.

    The job's size is taken from the highest rank, and its duration from the last failure.
    """
    from keepstep.sim.trace import load

    failures = load(path)
    ranks = 1 + max((failure.rank for failure in failures if failure.rank is not None), default=-1)
    if not ranks:
        raise UsageError(f"{path} has no ranks, so the size of the job is unknown: use --mttf instead")
    return _rate(len(failures), failures[-1].time_h, ranks, path)


def _rate(count: int, span_h: float, ranks: int, path: Path) -> float:
    if not count or span_h <= 0 or ranks < 1:
        raise UsageError(f"{path} has {count} failures in {span_h:.3g} h: too little data for a failure rate")
    return count / span_h / ranks
