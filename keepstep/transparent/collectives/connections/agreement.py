"""Exchange the states of all ranks' logs after a failure, and check a replacement against them."""

from __future__ import annotations

import functools
import json
import sys
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from keepstep import clock
from keepstep.core.worker.replay_plan import (
    ChannelPlan,
    ChannelState,
    LogState,
    ReplayPlan,
    compute_replay_plan,
)
from keepstep.transparent.collectives import channels
from keepstep.transparent.collectives.connections.link import GenerationGroups
from keepstep.transparent.collectives.operations.calls import MESSAGES
from keepstep.transparent.collectives.operations.log import LATE_TASK, CollectiveLog, LoggedCollective
from keepstep.worker.groups.exchange import CombinedExchange, CombinedResult
from keepstep.worker.groups.store import AgentStore
from keepstep.worker.session.timeouts import timeout_s

SIGNATURES_PER_KEY = 50_000  # a value in the store has a size limit
_MAX_GROUP_KEY_CHARS = 64  # in a report


def was_received(plan: ReplayPlan, entry: LoggedCollective) -> bool:
    """Return whether `entry` is a message that its receiver has. A replacement's own may differ, and is not sent."""
    name = entry.channel.name
    channel = plan.channel(name)
    return entry.index < channel.held and channel.holder == channels.destination(name)


@dataclass(frozen=True, slots=True)
class Expected:
    """What the other members have issued on a channel: `count` entries, with signatures from `first` on."""

    count: int
    first: int
    signatures: Sequence[Sequence[Any]]


@dataclass(frozen=True, slots=True)
class Agreement:
    """The outcome of the exchange.

    Attributes:
        batched: The NCCL groups on which some rank has launched batches.
        expected: By channel. Only a replacement has it.
        peer_journals: The file journals that other ranks have shared. Only a replacement has them.
    """

    plan: ReplayPlan
    batched: frozenset[str] = frozenset()
    expected: Mapping[str, Expected] = field(default_factory=dict)
    has_replacements: bool = False
    peer_journals: Sequence[bytes] = ()
    reached_s: float = field(default_factory=clock.running_s)

    def replayed(self, name: str) -> int:
        """Return how many entries of a channel must go through the log, because another member has them in its own."""
        expected = self.expected.get(name)
        return max(self.plan.channel(name).held, 0 if expected is None else expected.count)

    def mismatch_reason(self, entry: LoggedCollective) -> str | None:
        """Return how a replacement's entry differs from that of the other members, or None."""
        expected = self.expected.get(entry.channel.name)
        if expected is None or not 0 <= entry.index - expected.first < len(expected.signatures):
            return None
        theirs = expected.signatures[entry.index - expected.first]
        own = entry.call.signature()
        if entry.call.name in MESSAGES:
            sent, room = (own[1], theirs[1]) if entry.call.name == "send" else (theirs[1], own[1])
            # Only gloo accepts a buffer that is larger than the message.
            fits = sent == room or (sent < room and entry.call.device.type == "cpu")
            if fits or was_received(self.plan, entry):
                return None
        elif list(own) == list(theirs):
            return None
        return (
            f"the replacement took another path: its collective {entry.index} on "
            f"{entry.channel.name[:100]} is {own[0]}, but the other ranks ran "
            f"{'one with other settings' if own[0] == theirs[0] else theirs[0]}"
        )

    def shortfall_reason(self, log: CollectiveLog) -> str | None:
        """At a commit point, return which collectives a replacement has left out, or None."""
        for name, expected in self.expected.items():
            if (issued := log.issued(name)) < expected.count:
                return (
                    f"the replacement took another path: it ran {issued} collectives on {name[:100]}, "
                    f"but the other ranks ran {expected.count}"
                )
        return None


class _ChannelResult(NamedTuple):
    """A `ChannelPlan`, and what a replacement on the channel is checked against.

    Attributes:
        issued: The largest number of entries that a member has issued.
        publisher: The rank that publishes their signatures, or None if no member reads them.
    """

    start: int
    held: int
    holder: int | None
    issued: int
    publisher: int | None


def agree(
    link: GenerationGroups,
    log: CollectiveLog,
    *,
    keeps: bool,
    is_replacement: bool,
    batched: Collection[str],
    journal: bytes = b"",
) -> Agreement:
    """Publish this rank's frozen log, and learn its part of the plan from rank 0. Store errors propagate."""
    session, store, ranks = link.session, link.store, link.generation.ranks
    with log.lock:
        own = dict(log.channels) if keeps else {}
        # A rank that has rolled has dropped its log, but not a task that is still running.
        has_problem = bool(log.problems) if keeps else LATE_TASK in log.problems
        report = {
            "channels": {name: [one.completed, one.retained_from, one.issued] for name, one in own.items()},
            "problem": str(next(iter(log.problems.values()))) if has_problem else "",
            "replayable": log.is_replayable or not keeps,
            "replacement": is_replacement,
            "batched": sorted(batched),
        }
    if journal:
        store.set(f"journal/{link.rank}", journal)
        report["has_journal"] = True
    limit_s = timeout_s(session, "vote")
    exchange = CombinedExchange(
        store=store, prefix="log/", index=link.rank, count=len(ranks), timeout_s=limit_s
    )
    encoded = json.dumps(shorten_groups(store, report)).encode()
    shared, own_channels = map(
        json.loads, exchange.combine_for_each(encoded, functools.partial(_combine, ranks))
    )
    if shared["problem"]:
        session.log(f"the collectives since the last step cannot be replayed: {shared['problem']}")
    results = {_rename(name, shared["groups"]): _ChannelResult(*row) for name, row in own_channels.items()}
    expected = {}
    for name, result in results.items():
        key = f"signatures/{channels.digest(name)}"
        if result.publisher == link.rank:
            with log.lock:
                first, entries = own[name].retained_from, list(own[name].entries)
            _publish_signatures(store, key, first, entries)
        elif is_replacement and result.publisher is not None:
            expected[name] = (result.issued, key)
    sharing_ranks = [rank for rank in shared["journal_ranks"] if is_replacement and rank != link.rank]
    return Agreement(
        ReplayPlan(
            {name: ChannelPlan(result.start, result.held, result.holder) for name, result in results.items()},
            frozenset(rank for rank, restarts in enumerate(shared["restarts"]) if restarts),
        ),
        frozenset(shared["batched"]),
        {
            name: Expected(count, *_fetch_signatures(store, key, limit_s))
            for name, (count, key) in expected.items()
        },
        shared["has_replacements"],
        [store.get_within(f"journal/{rank}", limit_s) for rank in sharing_ranks],
    )


def _combine(workers: Sequence[int], encoded: Sequence[bytes]) -> CombinedResult:
    """Compute the plan. Each rank gets only its own channels, because their total number grows with the job."""
    reports = [json.loads(data) for data in encoded]
    groups = {digest: key for report in reports for digest, key in report["groups"].items()}
    digests = {key: digest for digest, key in groups.items()}
    reports = expand_groups(reports)
    plan = _plan(workers, reports)
    problem = next((report["problem"] for report in reports if report["problem"]), "")
    replacements = {rank for rank, report in enumerate(reports) if report["replacement"]}
    furthest = {} if problem or plan.restart else _furthest(reports)
    by_rank: list[dict[str, _ChannelResult]] = [{} for _ in workers]
    for name, channel in plan.channels.items():
        members = channels.members(name)
        is_checked = name in furthest and not replacements.isdisjoint(members)
        issued, publisher = furthest[name] if is_checked else (0, None)
        result = _ChannelResult(channel.start, channel.held, channel.holder, issued, publisher)
        short_name = _rename(name, digests)
        for rank in members:
            by_rank[rank][short_name] = result
    shared = {
        "problem": problem,
        "restarts": [bool(problem) or rank in plan.restart for rank in range(len(workers))],
        "groups": groups,
        "batched": sorted({key for report in reports for key in report["batched"]}),
        "has_replacements": bool(replacements),
        "journal_ranks": [rank for rank, report in enumerate(reports) if report.get("has_journal")],
    }
    return CombinedResult(json.dumps(shared).encode(), [json.dumps(results).encode() for results in by_rank])


def shorten_groups(store: AgentStore, report: Mapping[str, Any]) -> dict[str, Any]:
    """Replace a report's long group keys by digests, which only the first rank to use them explains.

    The key of an unevenly spaced group lists all its ranks, and each of them reports it.
    """
    keys = {name.partition("/")[0] for name in (*report["channels"], *report["batched"])}
    digests = {key: channels.digest(key) for key in keys if len(key) > _MAX_GROUP_KEY_CHARS}
    explained = {digest: key for key, digest in digests.items() if store.add(f"log-group/{digest}", 1) == 1}
    return _rename_groups(report, digests) | {"groups": explained}


def expand_groups(reports: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Invert `shorten_groups` for the reports of all ranks."""
    keys = {digest: key for report in reports for digest, key in report.pop("groups").items()}
    return [_rename_groups(report, keys) for report in reports] if keys else reports


def _rename(name: str, keys: Mapping[str, str]) -> str:
    key, slash, rest = name.partition("/")
    return sys.intern(keys.get(key, key) + slash + rest)  # thousands of reports have the same name


def _rename_groups(report: Mapping[str, Any], keys: Mapping[str, str]) -> dict[str, Any]:
    return {
        **report,
        "channels": {_rename(name, keys): counts for name, counts in report["channels"].items()},
        "batched": [_rename(key, keys) for key in report["batched"]],
    }


def _publish_signatures(store: AgentStore, key: str, first: int, entries: Sequence[LoggedCollective]) -> None:
    for at in range(0, len(entries), SIGNATURES_PER_KEY):
        signatures = [entry.call.signature() for entry in entries[at : at + SIGNATURES_PER_KEY]]
        store.set(f"{key}/{at}", json.dumps(signatures))
    store.set(key, json.dumps([first, len(entries)]))


def _fetch_signatures(store: AgentStore, key: str, limit_s: float) -> tuple[int, list[Any]]:
    first, count = json.loads(store.get_within(key, limit_s))
    parts = (store.get_within(f"{key}/{at}", limit_s) for at in range(0, count, SIGNATURES_PER_KEY))
    return first, [signature for part in parts for signature in json.loads(part)]


def _plan(workers: Sequence[int], reports: Sequence[Any]) -> ReplayPlan:
    logs = [
        LogState(
            worker,
            rank,
            {name: ChannelState(*one[:2]) for name, one in report["channels"].items()},
            report["replayable"],
        )
        for rank, (worker, report) in enumerate(zip(workers, reports, strict=True))
    ]
    names = {name for log in logs for name in log.channels}
    return compute_replay_plan(logs, {name: channels.members(name) for name in names})


def _furthest(reports: Sequence[Any]) -> dict[str, tuple[int, int]]:
    """Return, by channel, the largest number of issued entries and the first rank that has issued them."""
    furthest: dict[str, tuple[int, int]] = {}
    for rank, report in enumerate(reports):
        for name, (_, _, issued) in report["channels"].items():
            if issued > furthest.get(name, (0, 0))[0]:
                furthest[name] = (issued, rank)
    return furthest
