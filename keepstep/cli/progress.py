"""Print the progress of migrations and rehearsals, one line per stage."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator, Mapping
from typing import Any

from keepstep.cli.output import echo, echo_json, warn
from keepstep.client.job import WATCH_INTERVAL_S, Job, RequestFailed, find_incident, rows_by_rank, status_of
from keepstep.core.state.protection.rehearsal import RehearsalStage, describe_rehearsal
from keepstep.exit_codes import EXIT_FAILED, EXIT_INCONCLUSIVE, EXIT_TEMPFAIL

POLL_S = 0.1
MAX_SILENCE_S = 60.0  # enough for a controller's restart
INCIDENT_WAIT_S = 10.0
_REHEARSAL_EXIT_CODES = {
    RehearsalStage.AGREED: 0,
    RehearsalStage.DIFFERED: EXIT_FAILED,
    RehearsalStage.FAILED: EXIT_FAILED,
    RehearsalStage.INCONCLUSIVE: EXIT_INCONCLUSIVE,
    RehearsalStage.CANCELED: EXIT_INCONCLUSIVE,
}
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
            if move["stage"] in ("lending", "preparing") and move["waits"]:
                text += f"; waiting for {move['waits']}"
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


def follow_rehearsal(job: Job, number: int, limit_s: float, flags: str, *, as_json: bool) -> int:
    """Print the stages and the result of a rehearsal, and return the exit code."""
    began_s = time.monotonic()
    rehearsal = None
    for rehearsal in _rehearsal_changes(job, number, began_s + limit_s):
        echo(f"{time.monotonic() - began_s:7.2f} s  {describe_rehearsal(rehearsal)}", err=as_json)
    exit_code = _REHEARSAL_EXIT_CODES.get(rehearsal["stage"]) if rehearsal else None
    incident = None
    if rehearsal and rehearsal["incident"]:
        echo(f"more: keepstep incidents show {rehearsal['incident']}{flags}", err=as_json)
        with contextlib.suppress(RequestFailed):  # the job may just have ended
            wait_s = 0.0 if exit_code is None else INCIDENT_WAIT_S
            incident = _await_closed_incident(job, rehearsal["incident"], wait_s) if as_json else None
    if as_json:
        echo_json({"rehearsal": rehearsal, "incident": incident})
    if exit_code is None:
        warn(f"the result of rehearsal {number} is not known yet: see `keepstep status{flags}`")
        return EXIT_TEMPFAIL if limit_s else 0
    return exit_code


def _await_closed_incident(job: Job, number: int, wait_s: float) -> dict[str, Any]:
    """Return an incident once it is closed, or as it is after `wait_s`.

    The status can show a rehearsal's result before the ledger has stored the end of its incident.
    """
    until_s = time.monotonic() + wait_s
    while (incident := find_incident(job, number))["state"] == "open" and time.monotonic() < until_s:
        time.sleep(WATCH_INTERVAL_S)
    return incident


def _rehearsal_changes(job: Job, number: int, until_s: float) -> Iterator[dict[str, Any]]:
    """Yield a rehearsal's stages until its result, `until_s`, or a long silence of the controller."""
    known = None
    heard_s = time.monotonic()
    while True:
        with contextlib.suppress(RequestFailed):
            status = status_of(job, most=1)
            heard_s = time.monotonic() if status["live"] else heard_s
            rehearsal = status["rehearsal"]
            if rehearsal and rehearsal["number"] > number:
                return
            if rehearsal and rehearsal["number"] == number and rehearsal != known:
                known = rehearsal
                yield rehearsal
            if status["exit_code"] is not None or (known and known["stage"] in _REHEARSAL_EXIT_CODES):
                return
        if time.monotonic() >= min(until_s, heard_s + MAX_SILENCE_S):
            return
        time.sleep(WATCH_INTERVAL_S)
