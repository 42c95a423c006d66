"""Query and control a job, given its local run directory or its controller's address.

Queries use the controller's API while the job runs and the ledger otherwise. Both give the same format.
"""

from __future__ import annotations

import http.client
import json
import shlex
import socket
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from keepstep.client.connect import connection_to, http_url, send_request
from keepstep.client.queues import REQUEUED, queue_state, why_not_started
from keepstep.config.addresses import is_loopback, parse_join
from keepstep.core.job.protection.replica_rules import past_replicas
from keepstep.core.origin import JobOrigin
from keepstep.errors import KeepstepError, UsageError
from keepstep.ledger.incidents import IncidentIndex
from keepstep.ledger.rundir import AccessDeniedError, Address, RunDirectory, newest_run, refresh_names
from keepstep.ledger.status import past_status
from keepstep.ledger.store import LedgerEntry, StoredEntries
from keepstep.system.paths import is_dir, is_file

REQUEST_TIMEOUT_S = 5.0
MAX_RESPONSE_BYTES = 64 << 20
WATCH_INTERVAL_S = 0.5

Warn = Callable[[str], None]  # shows a one-line message to the user


class RequestFailed(KeepstepError):  # noqa: N818  # an expected outcome: the job may have just ended
    """A request to the controller failed."""


class NoSuchRoute(RequestFailed):
    """The controller responded, but does not serve the requested path."""


@dataclass(frozen=True, slots=True)
class RemoteJob:
    """A running job that is known only by its controller's address, with no local files."""

    where: Address

    def address(self) -> Address:
        """Return the controller's address, like `RunDirectory.address`, without checking that it is up."""
        return self.where

    def __str__(self) -> str:
        return self.where.url


Job = RunDirectory | RemoteJob


def find_run(argument: str | None, option: str | None, *, include_agent_only: bool = False) -> RunDirectory:
    """Return the given run directory, or the newest one. Raises UsageError if there is none.

    With `include_agent_only`, a node's directory, which has logs but no ledger, is accepted too.
    """
    if argument and option and Path(argument) != Path(option):
        raise UsageError("two run directories given: pass only one")
    named = argument or option
    if named is None:
        return newest_run(include_agent_only=include_agent_only)
    run = RunDirectory(Path(named))
    refresh_names(run.path)
    if not is_dir(run.path):
        raise UsageError(why_not_started(run) or f"there is no run directory {named}")
    if include_agent_only and run.is_agent_only:
        return run
    run = run.latest()
    if not is_file(run.ledger):
        if (why := why_not_started(run)) is not None:
            raise UsageError(why)
        from keepstep.agent.control.failover import read_controller_move

        moved = read_controller_move(run.path)
        where = "HOST:PORT" if moved is None else http_url(moved.url)
        raise UsageError(
            f"{named} has no ledger, which is in the controller's run directory: from any node, use "
            f"`keepstep status --join {where} --token-file FILE`"
        )
    return run


def get_json(address: Address, path: str) -> Any:
    """GET a JSON value from the controller, bypassing proxies. Raises RequestFailed."""
    try:
        return json.loads(fetch(address, path, MAX_RESPONSE_BYTES))
    except ValueError as error:
        raise RequestFailed(f"the controller at {address.url} is not responding: {error}") from None


def fetch(address: Address, path: str, limit: int, timeout_s: float = REQUEST_TIMEOUT_S) -> bytes:
    """GET at most `limit` raw bytes from the controller. Raises RequestFailed."""
    status, data = _exchange(address, "GET", path, None, limit, timeout_s)
    if status != 200:
        raise (NoSuchRoute if status == 404 else RequestFailed)(
            f"the controller at {address.url} rejected the request: {_error_message(data) or status}"
        )
    return data


def controller_of(job: Job) -> Address:
    """Return the address of the job's controller. Raises UsageError if it is not running."""
    address = job.address()
    if address is None:
        raise UsageError(
            f"{job} has no running controller: see keepstep status --run {shlex.quote(str(job))}"
        )
    return address


def request(job: Job, path: str, body: Mapping[str, Any]) -> None:
    """POST to the job's controller. Raises UsageError if it rejects the request, or RequestFailed."""
    address = controller_of(job)
    status, error = post(address, path, body)
    if status not in (200, 202):
        raise UsageError(error or f"the controller at {address.url} returned HTTP status {status}")


def post(address: Address, path: str, body: Mapping[str, Any]) -> tuple[int, str]:
    """POST to the controller, and return the HTTP status and any error message. Raises RequestFailed."""
    data = json.dumps(body).encode()
    status, answer = _exchange(address, "POST", path, data, MAX_RESPONSE_BYTES, REQUEST_TIMEOUT_S)
    return status, _error_message(answer)


def _exchange(
    address: Address, method: str, path: str, body: bytes | None, limit: int, timeout_s: float
) -> tuple[int, bytes]:
    """Send one request and return the HTTP status and body. Raises RequestFailed."""
    endpoint = replace(parse_join(address.url)[0], named=address.named)
    if address.host not in ("", socket.gethostname()) and is_loopback(endpoint.host):
        # Whatever has that port on this machine must not be sent even the read-only token.
        raise RequestFailed(f"the controller at {address.url} is not responding to other machines")
    try:
        connection = connection_to(endpoint, address.tls, timeout_s)
    except UsageError as error:
        raise RequestFailed(str(error)) from None
    try:
        answer = send_request(connection, address.token, method, path, body)
        return answer.status, answer.read(limit)
    except (OSError, http.client.HTTPException) as error:
        raise RequestFailed(f"the controller at {address.url} is not responding: {error}") from None
    finally:
        connection.close()


def _error_message(data: bytes) -> str:
    try:
        value = json.loads(data)
    except ValueError:
        return ""
    return str(value.get("error", "")) if isinstance(value, dict) else ""


def status_of(job: Job, most: int | None = None) -> dict[str, Any]:
    """Return the job's status. Its `live` field says whether the controller responded.

    If the controller did not respond and the job has not ended, these fields are added:

    - `silence`: why it did not respond; None if it is dead.
    - `restart_command`: the command that restarts it; None if the job cannot be resumed.
    - `heirs`: the nodes that can replace it.
    - `goes_on_at`: the URL of the replacement, if one of those nodes knows it.

    Args:
        most: For a large job, list only unusual ranks, at most this many of each kind. Listing thousands
            keeps the controller busy.

    Raises:
        RequestFailed: If a remote job does not respond.
    """
    answer, entries, silence = _query_or_read(job, "/api/status" + ("" if most is None else f"?most={most}"))
    if answer is not None:
        return {**answer, "live": True, "run_dir": str(job)}
    status = {**past_status(entries), "live": False, "run_dir": str(job)}
    if status["state"] == "lost" and isinstance(job, RunDirectory):
        status |= {
            "state": "unreachable" if silence else "lost",
            "silence": silence,
            "again": job.restart_command(),
        }
        status |= {"ranks_beside": job.ranks_beside(), "ran_here": job.ran_here()}
        from keepstep.client.discovery import failover_status  # slow: loads much of the controller

        status |= failover_status(job, entries)
    if status["exit_code"] != 0 and (queue := queue_state(JobOrigin.of(status), status["job"])) is not None:
        status["queue"] = asdict(queue)
        if queue.state == REQUEUED:
            status["outcome"] = REQUEUED
    return status


def incidents_of_run(job: Job) -> list[dict[str, Any]]:
    """Return all incidents, oldest first. Raises RequestFailed if a remote job does not respond."""
    answer, entries, _ = _query_or_read(job, "/api/incidents")
    return IncidentIndex.from_entries(entries).all() if answer is None else list(answer["incidents"])


def replicas_of(job: Job) -> dict[str, Any]:
    """Return the replication of the job's state; for a finished job, as of its last generation.

    Raises RequestFailed if a remote job does not respond.
    """
    answer, entries, _ = _query_or_read(job, "/api/replicas")
    if answer is not None:
        return {**answer, "live": True}
    return {**past_replicas((entry.kind, entry.value()) for entry in entries), "live": False}


def _query_or_read(job: Job, path: str) -> tuple[Any, Iterable[LedgerEntry], str | None]:
    """Query the controller, and fall back to the ledger.

    Returns `(response, (), None)`, or `(None, ledger entries, reason)`. The reason says why a controller that
    may be alive did not respond.
    """
    address, silence = None, None
    try:
        address = job.address()
    except AccessDeniedError as error:
        silence = str(error)
    if address is not None:
        try:
            return get_json(address, path), (), None
        except RequestFailed as error:
            if isinstance(job, RemoteJob):
                raise
            # It is exiting or unreachable, or its PID was reused. Fall back to the ledger.
            silence = str(error) + (f" (it was started on {address.host})" if address.host else "")
    assert isinstance(job, RunDirectory)
    return None, StoredEntries(job.ledger), silence


def watch_status(job: Job, most: int | None, warn: Warn) -> Iterator[dict[str, Any]]:
    """Yield the job's status periodically, until the controller stops responding."""
    seen = False
    while True:
        try:
            now = status_of(job, most)
        except RequestFailed as error:
            if not seen:
                raise
            warn(f"{error}: the job has ended, or its controller is down")
            return
        yield now
        if not now["live"]:
            return
        seen = True
        time.sleep(WATCH_INTERVAL_S)


def find_incident(job: Job, number: int) -> dict[str, Any]:
    """Return the incident with this number. Raises UsageError if the job has no such incident."""
    listed = incidents_of_run(job)
    incident = next((one for one in listed if one["number"] == number), None)
    if incident is None:
        known = (
            f"it has 1 to {len(listed)}" if len(listed) > 1 else f"it has {'only 1' if listed else 'none'}"
        )
        raise UsageError(f"there is no incident {number} in {job}: {known}")
    return incident


def workers_by_rank(job: Job, node: str | None = None) -> dict[int, int]:
    """Return the current worker of each rank, optionally only for the ranks on `node`."""
    players = rows_by_rank(status_of(job))
    return {rank: row["worker"] for rank, row in players.items() if node in (None, row["node"])}


def rows_by_rank(status: dict[str, Any]) -> dict[int, Any]:
    """Return the worker rows of a status by rank, leaving out spares."""
    return {row["rank"]: row for row in status["workers"] if row["rank"] is not None}
