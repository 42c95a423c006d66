"""Decide whether stalled ranks wait for collectives that can never match.

Elapsed time is never evidence here. The flight recorders show which calls are open, but a call may be asynchronous.
So the ranks' stacks must also show that they are blocked.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from keepstep.core.detection.desync import (
    BARRIER_PHASE,
    DesyncFinding,
    RankView,
    find_missing_rank,
    name_ranks,
    wait_graph,
)

MAX_SHOWN_STACKS = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class RankStack:
    """What a rank's main thread is doing.

    Attributes:
        text: Its stack, and the exception that it is handling.
        is_blocked: It waits for other ranks, without a limit of its own.
        is_in_commit_point: It runs Keepstep's code, such as a snapshot, a save or a drill's copy.
        has_script_threads: Another thread runs the script's code, and may still communicate.
    """

    rank: int
    text: str
    is_blocked: bool = False
    is_in_commit_point: bool = False
    has_script_threads: bool = False


def suspect_deadlock(views: Sequence[RankView], *, barriers_yield: bool) -> DesyncFinding | None:
    """Return calls that cannot complete, provided that the ranks in them are blocked (see `confirms`).

    Args:
        barriers_yield: Ranks leave a commit barrier by themselves once it cannot complete, as in transparent mode.
    """
    if any(view.died for view in views):
        return None
    if barriers_yield:
        views = [replace(view, phase="UPDATE") if view.phase == BARRIER_PHASE else view for view in views]
    finding = find_missing_rank(views)
    if finding.kind == "deadlock":
        return None if _has_matched_calls(views) else finding
    if finding.kind != "mismatch":
        return None
    # Some different calls do match, such as two kinds of all-gather. Their ranks may now wait for a slow one.
    waits = wait_graph(views)
    in_mismatch = {*finding.ranks, *finding.waiting}
    awaited = frozenset().union(*{waits[rank] for rank in in_mismatch & waits.keys()})
    return finding if awaited <= in_mismatch | waits.keys() else None


def _has_matched_calls(views: Sequence[RankView]) -> bool:
    """Return whether some open call has all its partners, and may only be slow."""
    entered: dict[str, int] = {}
    for group in (group for view in views for group in view.groups):
        entered[group.identity] = min(group.entered, entered.get(group.identity, group.entered))
    messages = set()
    for group in (group for view in views for group in view.groups):
        for call in (call for call in group.calls if call.open):
            if call.peer is None and call.sequence <= entered[group.identity]:
                return True
            messages.add((group.identity, call.operation, group.group_rank, call.peer))
    return any(
        name == "send" and (group, "recv", peer, own) in messages for group, name, own, peer in messages
    )


def confirms(stacks: Mapping[int, RankStack], finding: DesyncFinding) -> bool:
    """Return whether none of the ranks in `finding` can make another call."""
    involved = [stacks.get(rank) for rank in {*finding.ranks, *finding.waiting}]
    return all(
        stack is not None
        and stack.is_blocked
        and not (finding.kind == "deadlock" and stack.has_script_threads)
        for stack in involved
    )


def find_absent(
    views: Sequence[RankView],
    finding: DesyncFinding,
    stacks: Mapping[int, RankStack],
    waiting: Collection[int],
) -> list[int]:
    """Return the ranks that others wait for, and that wait for nobody.

    Args:
        waiting: The workers that are known to wait.
    """
    if finding.kind == "nobody":
        # After a recovery, a collective is only recorded once its new communicator has connected, which needs all ranks.
        awaited = [view.rank for view in views if view.worker not in waiting and view.phase == "STEP"]
    else:
        awaited = list(finding.ranks) if finding.kind == "outsider" else []
    return [rank for rank in awaited if rank not in stacks or not stacks[rank].is_blocked]


def describe_stacks(stacks: Mapping[int, RankStack]) -> str:
    """Return each distinct stack with its ranks, the rarest first."""
    ranks_by_text: dict[str, list[int]] = {}
    for rank, stack in sorted(stacks.items()):
        ranks_by_text.setdefault(stack.text, []).append(rank)
    distinct = sorted(ranks_by_text.items(), key=lambda item: len(item[1]))
    parts = [f"Stack of {name_ranks(ranks)}:\n{text.rstrip()}" for text, ranks in distinct[:MAX_SHOWN_STACKS]]
    if len(distinct) > MAX_SHOWN_STACKS:
        parts.append(f"{len(distinct) - MAX_SHOWN_STACKS} more stacks are in the workers' stack files.")
    return "\n".join(parts)
