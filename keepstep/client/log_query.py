"""Validate a log query, choose its sources, and warn about logs that are unavailable."""

from __future__ import annotations

import datetime
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from keepstep.agent.logs.reader import Query, read_roles, workers_with_logs
from keepstep.client.job import Job, RemoteJob, Warn, status_of
from keepstep.client.logs import LogStream, from_files, from_node, nodes_in_ledger, saved_tails
from keepstep.errors import UsageError
from keepstep.inputs.quantities import duration_s
from keepstep.ledger.rundir import RunDirectory

MAX_NODES_NAMED = 16


def parse_since(text: str, now_s: float) -> int:
    """Parse --since into Unix time in nanoseconds. Raises UsageError."""
    if text.rstrip()[-1:].isalpha() and not re.search(r"[:-]|^\d{8}T", text):  # not a date that ends in Z
        return int(max(0.0, now_s - duration_s(text.removesuffix(" ago"), "--since")) * 1e9)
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


def check_query(job: Job, query: Query) -> None:
    """Raise UsageError if the query names a rank or node that the job does not have."""
    if not isinstance(job, RemoteJob) and job.is_agent_only:
        _check_node(job, query)
        return
    status = status_of(job)
    if query.rank is not None and query.rank >= status["world_size"]:
        raise UsageError(f"there is no rank {query.rank}: the job has {status['world_size']}")
    nodes = _nodes_of(job, status)
    if query.node is not None and nodes and query.node not in nodes:
        raise UsageError(f"there is no node {query.node}: the job has {', '.join(nodes)}")


def _check_node(job: RunDirectory, query: Query) -> None:
    """Validate a query against a node's run directory, which has only logs and no ledger."""
    if query.whole:
        raise UsageError(
            f"{job} is a node's run directory, which does not record the end of the job: follow the "
            "logs through the controller (keepstep logs -f --join HOST:PORT --token-file FILE)"
        )
    roles = [role for worker in workers_with_logs(job.path) for role in read_roles(job.path, worker)]
    nodes = sorted({role.node for role in roles if role.node})
    if query.node is not None and nodes and query.node not in nodes:
        raise UsageError(f"{job} has no logs of node {query.node}, only those of {', '.join(nodes)}")
    if query.rank is not None and all(role.rank != query.rank for role in roles):
        raise UsageError(f"{job} has no logs of rank {query.rank}: no worker on this node has run it")


def _nodes_of(job: Job, status: Mapping[str, Any]) -> list[str]:
    if not status["live"] and not isinstance(job, RemoteJob):
        return list(nodes_in_ledger(job))
    return live_nodes(status)


def live_nodes(status: Mapping[str, Any]) -> list[str]:
    """Return the nodes of a running job."""
    listed = [node["node"] for node in status.get("nodes") or ()]
    return list(dict.fromkeys([*listed, *(row["node"] for row in status["workers"] if row["node"])]))


def open_streams(job: Job, query: Query, warn: Warn) -> list[LogStream]:
    """Read through the controller if the job is running and has remote nodes; otherwise read local files."""
    if isinstance(job, RemoteJob) or not job.is_agent_only:
        status = status_of(job)
        nodes = live_nodes(status)
        if status["live"] and (
            len(nodes) > 1 or isinstance(job, RemoteJob) or not workers_with_logs(job.path)
        ):
            wanted = [node for node in nodes if query.node in (None, node)]
            return [LogStream(node, from_node(job, node, query)) for node in wanted]
        assert not isinstance(job, RemoteJob)  # status_of raises for an unresponsive remote job
        if not status["live"]:
            return [LogStream("", from_files(job.path, query)), *open_saved_tails(job, query, warn)]
    return [LogStream("", from_files(job.path, query))]


def open_saved_tails(job: RunDirectory, query: Query, warn: Warn) -> list[LogStream]:
    """Return the saved last lines of remote nodes, and warn about logs that are partial or missing."""
    tails = saved_tails(job, query)
    if tails:
        warn(
            f"only the last lines of {_format_nodes([stream.name for stream in tails])} are available here: "
            "the full logs are in each node's own run directory (view them with keepstep logs DIR)"
        )
    warn_remote_logs(job, query, warn, tails=[stream.name for stream in tails])
    return tails


def warn_remote_logs(
    job: RunDirectory,
    query: Query,
    warn: Warn,
    prefix: str = "missing the logs of",
    tails: Collection[str] = (),
) -> None:
    """Warn about nodes that have no local logs and cannot be queried because no controller is running."""
    remote = [
        node
        for node, here in nodes_in_ledger(job).items()
        if not here and query.node in (None, node) and node not in tails
    ]
    if remote:
        warn(
            f"{prefix} {_format_nodes(remote)}, since no controller is running: they are in each node's own "
            "run directory (view them with keepstep logs DIR)"
        )


def _format_nodes(nodes: Sequence[str]) -> str:
    return ", ".join(nodes[:MAX_NODES_NAMED]) + (", ..." if len(nodes) > MAX_NODES_NAMED else "")


def warn_failed_streams(streams: Iterable[LogStream], warn: Warn) -> None:
    """Warn about each stream that failed, with the reason."""
    for stream in streams:
        if stream.failed:
            where = f"missing the logs of {stream.name}, which are under logs/ in its own run directory"
            warn(f"warning: {where}: {stream.failed}")
