"""Print the progress of migrations, one line per stage."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

from keepstep.cli.output import echo, warn
from keepstep.client.job import Job, RequestFailed, rows_by_rank, status_of
from keepstep.exit_codes import EXIT_FAILED, EXIT_TEMPFAIL

POLL_S = 0.1
_STAGE_MESSAGES = {
    "asked": "waiting for {waits}",
    "lending": "worker {target} is the target",
    "preparing": "worker {target} is preparing to run rank {rank}; training continues",
    "ready": "worker {target} is ready",
    "switching": "all ranks switch at the end of a step",
}


def follow_migrations(job: Job, before: Mapping[int, int | None], limit_s: float, flags: str = "") -> int:
    """Print the progress of these ranks' migrations until none is active, and return the exit code.

    Args:
        before: Each rank's worker before the request. A migration may finish before the first poll.
        flags: The flags that select the job, for suggested commands.
    """
    began_s = time.monotonic()
    printed: dict[int, str] = {}
    while True:
        try:
            status = status_of(job)
        except RequestFailed as error:
            warn(f"{error}: the result of the migration is unknown")
            return EXIT_TEMPFAIL
        moving = {move["rank"]: move for move in status.get("moves", []) if move["rank"] in before}
        for rank, move in moving.items():
            text = _STAGE_MESSAGES[move["stage"]].format(**{**move, "waits": move["waits"] or "a target"})
            if printed.get(rank) != text:
                printed[rank] = text
                echo(f"{time.monotonic() - began_s:7.2f} s  rank {rank}: {text}")
        settled = not moving and status["state"] not in ("migrating", "recovering")
        if not status["live"] or (settled and (printed or time.monotonic() - began_s > 10 * POLL_S)):
            return _report_result(status, before, time.monotonic() - began_s)
        if time.monotonic() - began_s > limit_s:
            echo(f"still migrating after {limit_s:.0f} s: see `keepstep status{flags}`", err=True)
            return EXIT_TEMPFAIL
        time.sleep(POLL_S)


def _report_result(status: dict[str, Any], before: Mapping[int, int | None], spent_s: float) -> int:
    now = rows_by_rank(status)
    stayed = [rank for rank in before if rank not in now or now[rank]["worker"] == before[rank]]
    for rank in before:
        if rank not in stayed:
            entry = now[rank]
            where = f"worker {entry['worker']} on {entry['node']}"
            echo(f"{spent_s:7.2f} s  rank {rank}: now runs on {where}")
    for rank in stayed:
        echo(
            f"rank {rank} was not migrated: see `keepstep logs` and the job's console for the reason",
            err=True,
        )
    return EXIT_FAILED if stayed else 0
