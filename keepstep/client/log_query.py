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
    """A moment as Unix time in nanoseconds. Raises UsageError."""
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
        raise UsageError(f"--since {text!r}: give 30s, 10m, 2h, 1d, 14:30 or 2026-11-30T14:30") from None
    return int(moment.timestamp() * 1e9)


def check_query(found: Job, query: Query) -> None:
    """A rank or node that the job does not have is a mistake, said at once."""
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
    """The same for a node's own run directory, where only the logs tell of ranks, and nothing of the job's end."""
    if query.whole:
        raise UsageError(
            f"{found} is a node's run directory, which does not tell when the job ends: to follow, ask the controller "
            "(keepstep logs -f --join HOST:PORT --token-file FILE)"
        )
    roles = [role for worker in workers_with_logs(found.path) for role in read_roles(found.path, worker)]
    nodes = sorted({role.node for role in roles if role.node})
    if query.node is not None and nodes and query.node not in nodes:
        raise UsageError(f"{found} holds no logs of node {query.node}, only those of {', '.join(nodes)}")
    if query.rank is not None and all(role.rank != query.rank for role in roles):
        raise UsageError(f"{found} holds no logs of rank {query.rank}: no worker of this node has played it")


def _nodes_of(found: Job, status: Mapping[str, Any]) -> list[str]:
    if not status["live"] and not isinstance(found, JobElsewhere):
        return list(nodes_told(found))
    return nodes_now(status)


def nodes_now(status: Mapping[str, Any]) -> list[str]:
    """The nodes of a living job."""
    told = [node["node"] for node in status.get("nodes") or ()]
    return list(dict.fromkeys([*told, *(row["node"] for row in status["workers"] if row["node"])]))


def open_streams(found: Job, query: Query, warn: Warn) -> list[Stream]:
    """Through the controller when a living job has several nodes, or none of its files here; else the files."""
    if isinstance(found, JobElsewhere) or not found.is_a_nodes:
        status = status_of(found)
        nodes = nodes_now(status)
        if status["live"] and (
            len(nodes) > 1 or isinstance(found, JobElsewhere) or not workers_with_logs(found.path)
        ):
            wanted = [node for node in nodes if query.node in (None, node)]
            return [Stream(node, from_node(found, node, query)) for node in wanted]
        assert not isinstance(found, JobElsewhere)  # one that does not answer has raised
        if not status["live"]:
            return [Stream("", from_files(found.path, query)), *left_behind(found, query, warn)]
    return [Stream("", from_files(found.path, query))]


def left_behind(found: RunDirectory, query: Query, warn: Warn) -> list[Stream]:
    """The last lines of nodes that have left with their logs; says so, and of whom there are none."""
    brought = brought_here(found, query)
    if brought:
        warn(
            f"of {_named([stream.name for stream in brought])} only the last lines are here: the whole logs "
            "lie there, in each node's own run directory (keepstep logs DIR shows them)"
        )
    tell_elsewhere(found, query, warn, brought=[stream.name for stream in brought])
    return brought


def tell_elsewhere(
    found: RunDirectory, query: Query, warn: Warn, lacking: str = "without", brought: Collection[str] = ()
) -> None:
    """No controller lives that could ask the nodes: say on which of them logs lie of which nothing is here."""
    away = [
        node
        for node, here in nodes_told(found).items()
        if not here and query.node in (None, node) and node not in brought
    ]
    if away:
        warn(
            f"{lacking} {_named(away)}, whom no controller can ask: the logs lie there, in each node's own "
            "run directory (keepstep logs DIR shows them)"
        )


def _named(nodes: Sequence[str]) -> str:
    return ", ".join(nodes[:MAX_NODES_NAMED]) + (", ..." if len(nodes) > MAX_NODES_NAMED else "")


def tell_missing(streams: Iterable[Stream], warn: Warn) -> None:
    """Say which living nodes gave no lines, and why."""
    for stream in streams:
        if stream.failed:
            where = f"without {stream.name}, whose lines lie in its own run directory, under logs/"
            warn(f"warning: {where}: {stream.failed}")
