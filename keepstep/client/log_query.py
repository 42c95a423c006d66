"""Validate a log query, choose its sources, and warn about logs that are unavailable."""

from __future__ import annotations

import datetime
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from keepstep.agent.logs.reader import Query, read_roles, workers_with_logs
from keepstep.client.job import Job, JobElsewhere, Warn, status_of
from keepstep.client.logs import Stream, brought_here, from_files, from_node, nodes_told
from keepstep.errors import UsageError
from keepstep.ledger.rundir import RunDirectory

MAX_NODES_NAMED = 16
_UNITS = {"s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}


def parse_since(text: str, now_s: float) -> int:
    """Parse --since into Unix time in nanoseconds. Raises UsageError."""
    if found := re.fullmatch(r"(\d+(?:\.\d+)?)([smhd])", text):
        return int((now_s - float(found[1]) * _UNITS[found[2]]) * 1e9)
    try:
        if re.fullmatch(r"\d\d:\d\d(:\d\d)?", text):
            today = datetime.datetime.fromtimestamp(now_s).date().isoformat()
            moment = datetime.datetime.fromisoformat(f"{today}T{text}")
            if moment.timestamp() > now_s:
                moment -= datetime.timedelta(days=1)
        else:
            moment = datetime.datetime.fromisoformat(text)
    except ValueError:
        raise UsageError(
            f"--since {text!r}: expected a time such as 30s, 10m, 2h, 1d, 14:30 or 2026-11-30T14:30"
        ) from None
    return int(moment.timestamp() * 1e9)


def check_query(found: Job, query: Query) -> None:
    """Raise UsageError if the query names a rank or node that the job does not have."""
    if not isinstance(found, JobElsewhere) and found.is_a_nodes:
        _check_node(found, query)
        return
    status = status_of(found)
    if query.rank is not None and query.rank >= status["world_size"]:
        raise UsageError(f"there is no rank {query.rank}: the job has {status['world_size']}")
    nodes = _nodes_of(found, status)
    if query.node is not None and nodes and query.node not in nodes:
        raise UsageError(f"there is no node {query.node}: the job has {', '.join(nodes)}")


def _check_node(found: RunDirectory, query: Query) -> None:
    """Validate a query against a node's run directory, which has only logs and no ledger."""
    if query.whole:
        raise UsageError(
            f"{found} is a node's run directory, which does not record the end of the job: follow the "
            "logs through the controller (keepstep logs -f --join HOST:PORT --token-file FILE)"
        )
    roles = [role for worker in workers_with_logs(found.path) for role in read_roles(found.path, worker)]
    nodes = sorted({role.node for role in roles if role.node})
    if query.node is not None and nodes and query.node not in nodes:
        raise UsageError(f"{found} has no logs of node {query.node}, only those of {', '.join(nodes)}")
    if query.rank is not None and all(role.rank != query.rank for role in roles):
        raise UsageError(f"{found} has no logs of rank {query.rank}: no worker on this node has run it")


def _nodes_of(found: Job, status: Mapping[str, Any]) -> list[str]:
    if not status["live"] and not isinstance(found, JobElsewhere):
        return list(nodes_told(found))
    return nodes_now(status)


def nodes_now(status: Mapping[str, Any]) -> list[str]:
    """Return the nodes of a running job."""
    told = [node["node"] for node in status.get("nodes") or ()]
    return list(dict.fromkeys([*told, *(row["node"] for row in status["workers"] if row["node"])]))


def open_streams(found: Job, query: Query, warn: Warn) -> list[Stream]:
    """Read through the controller if the job is running and has remote nodes; otherwise read local files."""
    if isinstance(found, JobElsewhere) or not found.is_a_nodes:
        status = status_of(found)
        nodes = nodes_now(status)
        if status["live"] and (
            len(nodes) > 1 or isinstance(found, JobElsewhere) or not workers_with_logs(found.path)
        ):
            wanted = [node for node in nodes if query.node in (None, node)]
            return [Stream(node, from_node(found, node, query)) for node in wanted]
        assert not isinstance(found, JobElsewhere)  # status_of raises for an unresponsive remote job
        if not status["live"]:
            return [Stream("", from_files(found.path, query)), *left_behind(found, query, warn)]
    return [Stream("", from_files(found.path, query))]


def left_behind(found: RunDirectory, query: Query, warn: Warn) -> list[Stream]:
    """Return the saved last lines of remote nodes, and warn about logs that are partial or missing."""
    brought = brought_here(found, query)
    if brought:
        warn(
            f"only the last lines of {_named([stream.name for stream in brought])} are available here: "
            "the full logs are in each node's own run directory (view them with keepstep logs DIR)"
        )
    tell_elsewhere(found, query, warn, brought=[stream.name for stream in brought])
    return brought


def tell_elsewhere(
    found: RunDirectory,
    query: Query,
    warn: Warn,
    lacking: str = "missing the logs of",
    brought: Collection[str] = (),
) -> None:
    """Warn about nodes that have no local logs and cannot be queried because no controller is running."""
    away = [
        node
        for node, here in nodes_told(found).items()
        if not here and query.node in (None, node) and node not in brought
    ]
    if away:
        warn(
            f"{lacking} {_named(away)}, since no controller is running: they are in each node's own "
            "run directory (view them with keepstep logs DIR)"
        )


def _named(nodes: Sequence[str]) -> str:
    return ", ".join(nodes[:MAX_NODES_NAMED]) + (", ..." if len(nodes) > MAX_NODES_NAMED else "")


def tell_missing(streams: Iterable[Stream], warn: Warn) -> None:
    """Warn about each stream that failed, with the reason."""
    for stream in streams:
        if stream.failed:
            where = f"missing the logs of {stream.name}, which are under logs/ in its own run directory"
            warn(f"warning: {where}: {stream.failed}")
