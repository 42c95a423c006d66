"""Run directories and statuses for the dashboard's tests."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from keepstep.ledger.rundir import RunDirectory
from keepstep.ledger.status import past_status
from keepstep.ledger.store import Ledger


def recorded_run(folder: Path, ranks: int = 2, *, ended: bool = True) -> RunDirectory:
    """Write the ledger of a job without incidents. Unless it `ended`, its controller was killed."""
    run = RunDirectory(folder)
    run.make()
    ledger = Ledger(run.ledger)
    ledger.append("job", {"job": "j", "world_size": ranks})
    if ended:
        ledger.append("end", {"exit_code": 0, "reason": "done", "steps": 20})
    ledger.close()
    return run


def running_status(ranks: int = 2, per_node: int = 1, **changes: Any) -> dict[str, Any]:
    """Return the status of a healthy job with a hot spare."""
    workers = [
        {"worker": rank, "rank": rank, "node": f"node{rank // per_node}", "state": "playing", "step": 5}
        for rank in range(ranks)
    ]
    nodes = [
        {"node": f"node{first // per_node}", "state": "connected", "ranks": [*range(first, first + per_node)]}
        for first in range(0, ranks, per_node)
    ]
    return past_status([]) | {
        "job": "j", "state": "running", "live": True, "started_s": 90.0, "world_size": ranks, "generation": 0,
        "workers": workers, "nodes": nodes, "spares": {"hot": 1, "warm": 0, "starting": 0},
        "spares_wanted": 1, "slots_free": 0, "protection": {"on": True, "reason": "", "ranks": []}, **changes,
    }  # fmt: skip
