"""Find the rank that is missing from a collective by comparing collective counts.

Each rank reports which collectives it has entered in each group. A rank waits for the members that have not
entered its open collective. A rank that is waited for but is not waiting itself is the culprit. This module
does not determine why it is missing.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

BARRIER_PHASE = "GATE"
_BEFORE_BARRIER = frozenset({"SETUP", "STEP", "BETWEEN", "ASIDE", "BLOCK_END", "DONE"})
# Operations whose tensors have the same size at every member; others (all-to-all, scatter) need not.
_SAME_SIZE = frozenset({"allreduce", "broadcast", "all_gather_single", "_allgather_base", "reduce"})
_NAMES = {"allreduce": "all_reduce", "allgather": "all_gather", "alltoall": "all_to_all"}
_MAX_LISTED_RANKS = 4  # ranks listed in a message; the rest are counted


@dataclass(frozen=True, slots=True, kw_only=True)
class CallView:
    """One collective that a rank entered. `open` means that it failed or was not seen to complete."""

    sequence: int
    operation: str
    bytes: int = 0
    open: bool = False
    peer: int | None = None  # for a send or receive: the other side's rank within the group


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupView:
    """A rank's view of one process group. `identity` is equal on all members, and `calls` is oldest first.

    `usual_s` is the longest recent time of calls like its oldest open collective, or None if there were none.
    """

    identity: str
    label: str
    size: int
    group_rank: int
    entered: int
    calls: tuple[CallView, ...] = ()
    usual_s: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class RankView:
    """One rank's state at the time of a failure. `at` is the code location of its main thread."""

    rank: int
    worker: int
    step: int = 0
    phase: str = ""
    state: str = ""
    at: str = ""
    died: bool = False
    waited_s: float = 0.0
    loop_exit_step: int | None = None
    groups: tuple[GroupView, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class DesyncFinding:
    """A diagnosis: one sentence (`text`) and the `ranks` at fault.

    `kind` is "failure", "outsider" (a rank is missing from a collective), "mismatch", "deadlock" or "nobody".
    """

    kind: str
    text: str
    ranks: tuple[int, ...] = ()
    waiting: tuple[int, ...] = ()
    group: str = ""
    operation: str = ""
    sequence: int = 0
    at: Mapping[int, str] = field(default_factory=dict)

    def body(self) -> dict[str, Any]:
        """Return the JSON form for the ledger."""
        return {
            "kind": self.kind,
            "text": self.text,
            "ranks": list(self.ranks),
            "waiting": list(self.waiting),
            "group": self.group,
            "operation": self.operation,
            "sequence": self.sequence,
            "at": {str(rank): place for rank, place in self.at.items()},
        }


@dataclass(frozen=True, slots=True)
class _Wait:
    """`rank` is in `operation` number `sequence` of a group and waits for `missing`."""

    rank: int
    label: str
    operation: str
    sequence: int
    missing: tuple[int, ...]


def find_missing_rank(views: Iterable[RankView]) -> DesyncFinding:
    """Find the ranks that block the others. `views` has one entry per reachable rank, from one generation."""
    ranks = {view.rank: view for view in views}
    if len(ranks) < 2:
        return DesyncFinding(kind="nobody", text="too few ranks reported their collectives for a comparison")
    if (mismatch := _mismatch(ranks)) is not None:
        return mismatch
    waits = _waits(ranks)
    waited_for = {rank for missing in {wait.missing for wait in waits} for rank in missing}
    waiting = {wait.rank for wait in waits}
    culprits = waited_for - waiting
    if culprits:
        return _missing_rank_finding(ranks, waits, culprits)
    if waits:
        return _deadlock(ranks, waits)
    return _no_finding(ranks)


# ---- the wait graph ------------------------------------------------------------------------------


def wait_graph(views: Iterable[RankView]) -> dict[int, frozenset[int]]:
    """Map each waiting rank to the ranks that it waits for."""
    as_set = functools.cache(frozenset[int])  # ranks in the same collective share one set
    graph: dict[int, frozenset[int]] = {}
    for wait in _waits({view.rank: view for view in views}):
        missing = as_set(wait.missing)
        graph[wait.rank] = graph[wait.rank] | missing if wait.rank in graph else missing
    return graph


def _waits(ranks: Mapping[int, RankView]) -> list[_Wait]:
    members = _members(ranks)
    absent = _MissingRanks(ranks, members)
    found = [wait for view in ranks.values() if (wait := _barrier_wait(view, absent)) is not None]
    for view in ranks.values():
        for group in view.groups:
            if (wait := _collective_wait(view, group, absent)) is not None:
                found.append(wait)
            found += _p2p_waits(view, group, members[group.identity])
    return found


class _MissingRanks:
    """The ranks missing from each collective or commit barrier. Cached, because every waiting rank asks."""

    def __init__(
        self, ranks: Mapping[int, RankView], members: Mapping[str, Mapping[int, tuple[int, GroupView]]]
    ) -> None:
        self._ranks = ranks
        self._members = members
        self._known: dict[tuple[str, int], tuple[int, ...]] = {}

    def in_collective(self, identity: str, sequence: int) -> tuple[int, ...]:
        key = (identity, sequence)
        if key not in self._known:
            entries = self._members[identity].values()
            self._known[key] = tuple(rank for rank, other in entries if other.entered < sequence)
        return self._known[key]

    def in_barrier(self, step: int) -> tuple[int, ...]:
        key = ("", step)
        if key not in self._known:
            self._known[key] = tuple(
                other.rank
                for other in self._ranks.values()
                if other.step < step or (other.step == step and other.phase in _BEFORE_BARRIER)
            )
        return self._known[key]


def _members(ranks: Mapping[int, RankView]) -> dict[str, dict[int, tuple[int, GroupView]]]:
    """Return group -> rank within the group -> (global rank, its view)."""
    found: dict[str, dict[int, tuple[int, GroupView]]] = {}
    for view in ranks.values():
        for group in view.groups:
            found.setdefault(group.identity, {})[group.group_rank] = (view.rank, group)
    return found


def _barrier_wait(view: RankView, absent: _MissingRanks) -> _Wait | None:
    """Return a rank's wait in the commit barrier, which is inferred from phases and steps."""
    if view.phase != BARRIER_PHASE:
        return None
    missing = absent.in_barrier(view.step)
    return _Wait(view.rank, "", "gate", view.step, missing) if missing else None


def _collective_wait(view: RankView, group: GroupView, absent: _MissingRanks) -> _Wait | None:
    """Return the first open collective that some member has not entered."""
    for call in group.calls:
        if call.open and call.peer is None:
            missing = absent.in_collective(group.identity, call.sequence)
            if missing:
                return _Wait(view.rank, group.label, call.operation, call.sequence, missing)
    return None


def _p2p_waits(view: RankView, group: GroupView, members: Mapping[int, tuple[int, GroupView]]) -> list[_Wait]:
    """Return the open sends and receives that the peer has not matched."""
    found = []
    for kind, answer in (("recv", "send"), ("send", "recv")):
        open_calls = [call for call in group.calls if call.operation == kind and call.open]
        for call in open_calls[:1]:
            other = members.get(call.peer if call.peer is not None else -1)
            if other is None or other[0] == view.rank:
                continue
            done = sum(1 for c in other[1].calls if c.operation == answer and c.peer == group.group_rank)
            begun = sum(1 for c in group.calls if c.operation == kind and c.peer == call.peer)
            if done < begun:
                found.append(_Wait(view.rank, group.label, kind, call.sequence, (other[0],)))
    return found


# ---- findings ------------------------------------------------------------------------------------


def _missing_rank_finding(
    ranks: Mapping[int, RankView], waits: Sequence[_Wait], culprits: set[int]
) -> DesyncFinding:
    """Report the ranks missing from the collective in which the most ranks are waiting."""
    direct = [wait for wait in waits if culprits.intersection(wait.missing)]
    places = Counter((wait.label, wait.operation, wait.sequence) for wait in direct)
    (label, operation, sequence), _ = max(places.items(), key=lambda entry: (entry[1], -entry[0][2]))
    here = [
        wait for wait in direct if (wait.label, wait.operation, wait.sequence) == (label, operation, sequence)
    ]
    named = tuple(sorted(culprits.intersection(*{wait.missing for wait in here}) or culprits))
    waiting = tuple(sorted({wait.rank for wait in here}))
    indirect = sorted({wait.rank for wait in waits} - set(waiting))
    text = (
        f"{name_ranks(named)} had not entered {name_call(label, operation, sequence)}, in which "
        f"{_count(waiting)} waited"
    )
    if indirect:
        text += f" ({_count(indirect)} waited indirectly)"
    at = {rank: ranks[rank].at for rank in named if ranks[rank].at}
    return DesyncFinding(
        kind="outsider",
        text=text + _where(ranks, named),
        ranks=named,
        waiting=waiting,
        group=label,
        operation=operation,
        sequence=sequence,
        at=at,
    )


def _where(ranks: Mapping[int, RankView], named: Sequence[int]) -> str:
    parts = []
    for rank in named[:_MAX_LISTED_RANKS]:
        view = ranks[rank]
        whose = "its" if len(named) == 1 else f"rank {rank}'s"
        if view.died:
            parts.append(f"{whose} process had died")
        elif view.state == "T":
            parts.append(f"{whose} process was stopped")
        if view.at:
            parts.append(f"{whose} main thread was in {view.at}")
    return "".join(f"; {part}" for part in parts)


def _mismatch(ranks: Mapping[int, RankView]) -> DesyncFinding | None:
    """Find the first collective of a group in which its members made different calls."""
    for members in _members(ranks).values():
        by_sequence: dict[int, dict[int, CallView]] = {}
        for rank, group in members.values():
            for call in group.calls:
                if call.peer is None:
                    by_sequence.setdefault(call.sequence, {})[rank] = call
        label = next(iter(members.values()))[1].label
        for sequence in sorted(by_sequence):
            calls = by_sequence[sequence]
            stuck = len(calls) > 1 and any(call.open for call in calls.values())
            if stuck and (finding := _differing(label, sequence, calls, ranks)):
                return finding
    return None


def _differing(
    label: str, sequence: int, calls: Mapping[int, CallView], ranks: Mapping[int, RankView]
) -> DesyncFinding | None:
    kinds = Counter(_kind(call) for call in calls.values())
    if len(kinds) < 2:
        return None
    usual = max(kinds, key=lambda kind: (kinds[kind], kind))
    outliers = tuple(sorted(rank for rank, call in calls.items() if _kind(call) != usual))
    others = tuple(sorted(set(calls) - set(outliers)))
    odd_call = calls[outliers[0]]
    text = (
        f"mismatched collectives: in call {sequence} of group {label}, {name_ranks(outliers)} called "
        f"{_describe(_kind(odd_call))} but {name_ranks(others)} called {_describe(usual)}, which is a "
        "bug in the script"
    )
    return DesyncFinding(
        kind="mismatch",
        text=text + _where(ranks, outliers),
        ranks=outliers,
        waiting=others,
        group=label,
        operation=odd_call.operation,
        sequence=sequence,
        at={rank: ranks[rank].at for rank in outliers if ranks[rank].at},
    )


def _kind(call: CallView) -> tuple[str, int]:
    return call.operation, call.bytes if call.operation in _SAME_SIZE else -1


def _describe(kind: tuple[str, int]) -> str:
    operation, size = kind
    name = _NAMES.get(operation, operation)
    return name if size < 0 else f"{name} of {size} bytes"


def _deadlock(ranks: Mapping[int, RankView], waits: Sequence[_Wait]) -> DesyncFinding:
    parts = [
        f"rank {wait.rank} waits in {name_call(wait.label, wait.operation, wait.sequence)} for {name_ranks(wait.missing)}"
        for wait in sorted(waits, key=lambda wait: wait.rank)
    ]
    involved = tuple(sorted({wait.rank for wait in waits}))
    more = f" (and {len(parts) - _MAX_LISTED_RANKS} more)" if len(parts) > _MAX_LISTED_RANKS else ""
    return DesyncFinding(
        kind="deadlock",
        text=f"the ranks are deadlocked: {'; '.join(parts[:_MAX_LISTED_RANKS])}{more}",
        ranks=involved,
        waiting=involved,
        at={rank: ranks[rank].at for rank in involved[:_MAX_LISTED_RANKS] if ranks[rank].at},
    )


def _no_finding(ranks: Mapping[int, RankView]) -> DesyncFinding:
    in_barrier = [view for view in ranks.values() if view.phase == BARRIER_PHASE]
    if len(in_barrier) == len(ranks):
        return DesyncFinding(
            kind="nobody", text=f"all ranks reached the commit barrier at step {in_barrier[0].step}"
        )
    return DesyncFinding(kind="nobody", text="no rank was missing from a collective in which others waited")


def name_call(label: str, operation: str, sequence: int) -> str:
    """Format a call, or the commit barrier of a step, for a message."""
    if operation == "gate":
        return f"the commit barrier of step {sequence}"
    name = _NAMES.get(operation, operation)
    if operation in ("send", "recv"):
        return f"{'receive' if operation == 'recv' else 'send'} in group {label}"
    return f"{name} #{sequence} of group {label}"


def name_ranks(numbers: Sequence[int]) -> str:
    """Format ranks for a message, abbreviating a long list."""
    if len(numbers) == 1:
        return f"rank {numbers[0]}"
    if len(numbers) <= _MAX_LISTED_RANKS:
        return f"ranks {', '.join(map(str, numbers))}"
    return f"{len(numbers)} ranks ({', '.join(map(str, numbers[:_MAX_LISTED_RANKS]))}, ...)"


def _count(numbers: Sequence[int]) -> str:
    return f"rank {numbers[0]}" if len(numbers) == 1 else f"{len(numbers)} ranks"
