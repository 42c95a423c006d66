"""How often a GPU fails, measured: from a job's ledger, or from a failure trace."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from keepstep.config.units import duration_s
from keepstep.errors import UsageError
from keepstep.tools.cost.inputs import DAY_H, FailureRate

if TYPE_CHECKING:
    from keepstep.core.accounting.classify import Recorded

DEFAULT_PER_1000_NODE_DAYS = 6.5


def job_mttf_h(given: dict[str, Any], gpus: int, node_gpus: int, per_job_day: float) -> float:
    """The job's mean time to failure, from the one way in which it was told."""
    told = [name for name, value in given.items() if value is not None]
    if len(told) > 1:
        raise UsageError(f"{' and '.join(told)} say the same thing: give one of them")
    name = told[0] if told else "--failures-per-1000-node-days"
    value: Any = given[name] if told else DEFAULT_PER_1000_NODE_DAYS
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
    """Failures by GPU and hour of a job that Keepstep ran, over the time that its ledger covers. `place`: it, or its run directory.

    Failures are what the guarantee's report counts: ranks that were moved away on a machine's warning, too.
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


def _failed(seen: Recorded) -> bool:
    """What is still being repaired has failed already, unless it is a move that people asked for."""
    from keepstep.core.accounting.classify import classify

    if not seen.closed:
        seen = replace(seen, closed=True, incident={**seen.incident, "resolution": "moved"})
    return classify(seen).counted


def of_trace(path: Path) -> float:
    """Failures by GPU and hour of a trace: it tells of a job as large as its largest rank, up to its last failure."""
    from keepstep.sim.trace import load

    failures = load(path)
    ranks = 1 + max((failure.rank for failure in failures if failure.rank is not None), default=-1)
    if not ranks:
        raise UsageError(
            f"{path} has no ranks, so it does not say how large the job was: give --mttf instead"
        )
    return _rate(len(failures), failures[-1].time_h, ranks, path)


def _rate(count: int, span_h: float, ranks: int, path: Path) -> float:
    if not count or span_h <= 0 or ranks < 1:
        raise UsageError(f"{path} tells of {count} failures in {span_h:.3g} h: too little for a failure rate")
    return count / span_h / ranks
