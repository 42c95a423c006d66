"""How often a GPU fails, measured: from a job's ledger, or from a failure trace."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from keepstep.errors import UsageError

if TYPE_CHECKING:
    from keepstep.core.accounting.classify import Recorded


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
