"""Where commands read: the running job's API, else its ledger (the answers look the same); and what they ask of it.

A job is a run directory that lies here, or only the address of its controller.
"""

from __future__ import annotations

import http.client
import json
import shlex
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from keepstep.client.connect import connection_to, page_of
from keepstep.config.addresses import parse_join
from keepstep.core.replicas.rules import past_replicas
from keepstep.errors import KeepstepError, UsageError
from keepstep.ledger.incidents import IncidentBook
from keepstep.ledger.rundir import Address, NotForYou, RunDirectory, newest_run
from keepstep.ledger.status import past_status
from keepstep.ledger.store import Entry, LedgerReader

ASK_TIMEOUT_S = 5.0
MAX_ANSWER_BYTES = 64 << 20
WATCH_INTERVAL_S = 0.5

Warn = Callable[[str], None]  # shows a one-line message to the user


class NoAnswer(KeepstepError):  # noqa: N818 - an outcome: the job may just have ended
    """The controller could not be asked."""


@dataclass(frozen=True, slots=True)
class JobElsewhere:
    """A running job that is known by its controller's address: none of its files need to lie here."""

    where: Address

    def address(self) -> Address:
        """As a run directory has it; whether anybody is there shows when it is asked."""
        return self.where

    def __str__(self) -> str:
        return self.where.url


Job = RunDirectory | JobElsewhere


def find_run(argument: str | None, option: str | None, *, nodes_do: bool = False) -> RunDirectory:
    """The run that the user means. Raises UsageError when there is none.

    `nodes_do`: the directory may be that of a node, which holds logs and no ledger.
    """
    if argument and option and Path(argument) != Path(option):
        raise UsageError("two run directories given: name one")
    named = argument or option
    if named is None:
        return newest_run(nodes_do=nodes_do)
    run = RunDirectory(Path(named))
    if not run.path.is_dir():
        raise UsageError(f"there is no run directory {named}")
    if nodes_do and run.is_a_nodes:
        return run
    run = run.heir()
    if not run.ledger.is_file():
        from keepstep.agent.control.failover import where_moved

        moved = where_moved(run.path)
        where = "HOST:PORT" if moved is None else page_of(moved.url)
        raise UsageError(
            f"{named} holds no ledger: it lies in the run directory of the job's controller, which `keepstep status "
            f"--join {where} --token-file FILE` asks from any node"
        )
    return run


def ask(address: Address, path: str) -> Any:
    """GET from the controller. Raises NoAnswer; never goes through a proxy."""
    try:
        return json.loads(fetch(address, path, MAX_ANSWER_BYTES))
    except ValueError as error:
        raise NoAnswer(f"the controller at {address.url} does not answer: {error}") from None


def fetch(address: Address, path: str, limit: int, timeout_s: float = ASK_TIMEOUT_S) -> bytes:
    """GET from the controller, at most `limit` bytes as they come. Raises NoAnswer."""
    status, data = _exchange(address, "GET", path, None, limit, timeout_s)
    if status != 200:
        raise NoAnswer(f"the controller at {address.url} refuses: {_refusal(data) or status}")
    return data


def controller_of(job: Job) -> Address:
    """Who answers what no ledger tells. Raises UsageError when nobody is there to be asked."""
    address = job.address()
    if address is None:
        raise UsageError(
            f"{job} has no living controller that could be asked: see keepstep status --run {shlex.quote(str(job))}"
        )
    return address


def request(job: Job, path: str, body: Mapping[str, Any]) -> None:
    """POST to the running job's controller. Raises UsageError with its reason when it says no, and NoAnswer."""
    address = controller_of(job)
    data = json.dumps(body).encode()
    status, answer = _exchange(address, "POST", path, data, MAX_ANSWER_BYTES, ASK_TIMEOUT_S)
    if status not in (200, 202):
        raise UsageError(
            _refusal(answer) or f"the controller at {address.url} answers with HTTP status {status}"
        )


def _exchange(
    address: Address, method: str, path: str, body: bytes | None, limit: int, timeout_s: float
) -> tuple[int, bytes]:
    """One question to the controller. Raises NoAnswer."""
    endpoint = replace(parse_join(address.url)[0], named=address.named)
    try:
        connection = connection_to(endpoint, address.tls, timeout_s)
    except UsageError as error:
        raise NoAnswer(str(error)) from None
    try:
        connection.request(method, path, body, headers={"Authorization": f"Bearer {address.token}"})
        answer = connection.getresponse()
        return answer.status, answer.read(limit)
    except (OSError, http.client.HTTPException) as error:
        raise NoAnswer(f"the controller at {address.url} does not answer: {error}") from None
    finally:
        connection.close()


def _refusal(data: bytes) -> str:
    try:
        value = json.loads(data)
    except ValueError:
        return ""
    return str(value.get("error", "")) if isinstance(value, dict) else ""


def status_of(job: Job, most: int | None = None) -> dict[str, Any]:
    """The job's state, with `live` saying whether its controller answered. `most`: of many ranks only those that stand
    apart, so many of a kind: thousands keep the controller busy.

    Of a job without an end, `silence` says why its controller did not answer (None: it is dead), and `again`
    which command starts it (None: nothing is left that could go on). `heirs`: nodes that may take its place; `goes_on_at`:
    the controller that has, when one of them says so. Raises NoAnswer for a job elsewhere.
    """
    answer, entries, silence = _ask_or_read(job, "/api/status" + ("" if most is None else f"?most={most}"))
    if answer is not None:
        return {**answer, "live": True, "run_dir": str(job)}
    status = {**past_status(entries), "live": False, "run_dir": str(job)}
    if status["state"] == "lost" and isinstance(job, RunDirectory):
        status |= {"state": "unreachable" if silence else "lost", "silence": silence, "again": job.again()}
        status |= {"ranks_beside": job.ranks_beside(), "ran_here": job.ran_here()}
        from keepstep.client.discovery import who_goes_on  # much of the controller comes with it

        status |= who_goes_on(job, entries)
    return status


def incidents_of_run(job: Job) -> list[dict[str, Any]]:
    """All incidents, oldest first. Raises NoAnswer for a job elsewhere."""
    answer, entries, _ = _ask_or_read(job, "/api/incidents")
    return IncidentBook.from_entries(entries).all() if answer is None else list(answer["incidents"])


def replicas_of(job: Job) -> dict[str, Any]:
    """Which bytes of the state have how many live twins; of an ended job, as they lay in its last generation.

    Raises NoAnswer for a job elsewhere.
    """
    answer, entries, _ = _ask_or_read(job, "/api/replicas")
    if answer is not None:
        return {**answer, "live": True}
    return {**past_replicas((entry.kind, entry.value()) for entry in entries), "live": False}


def _ask_or_read(job: Job, path: str) -> tuple[Any, Sequence[Entry], str | None]:
    """The controller's answer; else None, all entries of the ledger, and why a controller that may live said nothing."""
    address, silence = None, None
    try:
        address = job.address()
    except NotForYou as error:
        silence = str(error)
    if address is not None:
        try:
            return ask(address, path), (), None
        except NoAnswer as error:
            if isinstance(job, JobElsewhere):
                raise
            # It is ending, or its id was given to another process, or it is out of reach: the ledger knows more.
            silence = str(error) + (f" (it was started on {address.host})" if address.host else "")
    assert isinstance(job, RunDirectory)
    with LedgerReader(job.ledger) as reader:
        return None, tuple(reader.entries()), silence


def watch_status(job: Job, most: int | None, warn: Warn) -> Iterator[dict[str, Any]]:
    """The job's state again and again, the last time when no controller answers any more."""
    seen = False
    while True:
        try:
            now = status_of(job, most)
        except NoAnswer as error:
            if not seen:
                raise
            warn(f"{error}: the job has ended, or its controller is away")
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


def players_of(job: Job, node: str | None = None) -> dict[int, int]:
    """Rank -> the worker that plays it now; with `node`, only those there."""
    players = players_in(status_of(job))
    return {rank: row["worker"] for rank, row in players.items() if node in (None, row["node"])}


def players_in(status: dict[str, Any]) -> dict[int, Any]:
    """Return the worker rows of a status by rank, leaving out spares."""
    return {row["rank"]: row for row in status["workers"] if row["rank"] is not None}
