"""Decide which ranks are mirrored and where, and track whether their mirrors cover them.

With `--redundancy auto` a rank is mirrored if the mirror would survive a failure that no replica survives: it has
no replica, its replicas share its node and another node exists, or it reports state that they lack. Replicas in one
NVLink domain share their first rank's mirror instead (`shared_mirrors.py`).
`--redundancy local` mirrors the same ranks, each on its own node. So does `auto` on a slow network.
Agents decide whether their memory allows one. A failed mirror is logged and never stops training.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import chain, islice

from keepstep.core.events import AgentJoined, MirrorChanged
from keepstep.core.failure_reports import SCRIPT
from keepstep.core.job.protection.copies import writer_node
from keepstep.core.job.protection.mirror_locality import advance_locality, note_delay
from keepstep.core.job.protection.mirror_table import cost_line, mirror_summary
from keepstep.core.job.protection.placement import NodePicker
from keepstep.core.job.protection.self_checks import is_unprotected, why_check_fails
from keepstep.core.job.protection.shared_mirrors import (
    advance_sharing,
    belongs_on_own_node,
    is_in_one_nvlink_domain,
)
from keepstep.core.ranks import changed_ranks
from keepstep.core.state.job_state import JobState
from keepstep.core.state.nodes import UNDATED, AgentConnectionState
from keepstep.core.state.protection.mirrors import MirrorState, SharingStage
from keepstep.core.text import name_ranks, size

MAX_REFUSALS = 3  # other nodes that are asked before the rank's own
REFUSAL_EXPIRY_S = 300.0  # doubles each time, because most nodes that lack the memory always will
UNREACHABLE_S = 10.0  # how long a worker retries a connected node before it gets another
WARNING_INTERVAL_S = 60.0  # a slow mirror may lose and regain coverage every few steps
GATHER_S = 0.05  # failures are handled together, because thousands of ranks may report the same one
MAX_REASON_CHARS = 500
LOGGED_GROWTH = 1.2  # of traffic; only later steps show what the script changes besides its optimizer


def decision_pending(state: JobState) -> bool:
    """Return whether the ranks must describe their state before mirrors can be chosen."""
    config = state.config
    selective = config.redundancy in ("auto", "local")
    return selective and not config.observe and not state.protection.replicas.complete


def _prefers_own_node(state: JobState, rank: int) -> bool:
    """Return whether a rank's mirror belongs in its own agent. Add the rank to `review` when this changes."""
    is_local = state.config.redundancy == "local" or rank in state.mirrors.locality.local
    return is_local or belongs_on_own_node(state, rank)


def mirror_helps(nodes: Iterable[str], *, several_nodes: bool) -> bool:
    """Return whether `auto` mirrors a shard, given the node of each of its ranks."""
    first, *others = islice(nodes := iter(nodes), 2)
    return not others or (several_nodes and all(node == first for node in chain(others, nodes)))


def update_mirrors(state: JobState, now_s: float) -> None:
    """Bring the assignments up to date, and persist them. Only what has changed is examined."""
    newest, mirrors = state.newest, state.mirrors
    if newest is None or state.config.redundancy == "off" or state.config.observe or decision_pending(state):
        return
    before = mirrors.assigned()
    _notice_nodes(state, now_s)
    _expire_refusals(state, now_s)
    advance_locality(state, now_s)
    advance_sharing(state, now_s)
    # Until a planned switch, the sources still write the mirrors.
    if mirrors.ranks_seen is not newest.ranks and not (state.moves.pending and mirrors.ranks_seen):
        moved = (
            changed_ranks(mirrors.ranks_seen, newest.ranks)
            if mirrors.ranks_seen
            else range(len(newest.ranks))
        )
        mirrors.review.update(moved)
        mirrors.ranks_seen = newest.ranks
    if mirrors.due_s is not None and now_s >= mirrors.due_s:
        mirrors.review |= mirrors.failed
        mirrors.failed, mirrors.due_s = set(), None
    if mirrors.review:
        ranks, mirrors.review = mirrors.review, set()
        _review(state, ranks, now_s)
    if state.incident is None:
        for rank in mirrors.unneeded:
            mirrors.put(rank, None)
        mirrors.unneeded.clear()
    if mirrors.assigned() is not before:
        state.persist("note", mirrors.take_changes())
        _report_coverage(state)  # the last incomplete mirror may have been given up


def mirror_changed(state: JobState, event: MirrorChanged, now_s: float) -> None:
    """Record a worker's report on its mirror."""
    mirrors = state.mirrors
    mirror = mirrors.by_rank.get(event.rank)
    if state.lifecycle.finishing or not _writes_mirror(state, event):
        return
    if event.required and state.config.redundancy != "off" and not _is_required(state, event.rank):
        mirror = replace(mirror or MirrorState(), required=True)
        mirrors.review.add(event.rank)
    if mirror is None:
        return
    mirrors.reported_s[event.rank] = now_s
    covered_on = event.covered_on if event.covered_on in state.peer_directory.peers() else ""
    mirror = replace(
        mirror,
        covered_on=covered_on if mirror.node else "",
        memory_bytes=event.memory_bytes or mirror.memory_bytes,
        step_bytes=event.step_bytes or mirror.step_bytes,
        interval=event.interval or mirror.interval,
    )
    current = event.node == mirror.node  # else it has not received its new assignment yet
    if current:
        mirror = replace(mirror, failure=event.failure, reason=event.reason[:MAX_REASON_CHARS])
        # When many mirrors change places, each one that moves makes room for another, whose worker keeps asking.
        is_moving = event.rank in mirrors.locality.local or event.rank in mirrors.locality.returning
        awaits_room = is_moving and bool(covered_on) and covered_on not in state.moves.draining
        if event.failure == "refused" and event.node not in mirror.refused_by and not awaits_room:
            mirror = replace(mirror, refused_by=(*mirror.refused_by, event.node))
        if event.failure == "unreachable":
            mirrors.unreachable_s.setdefault(event.rank, now_s)
        else:
            mirrors.unreachable_s.pop(event.rank, None)
        if event.failure:
            mirrors.failed.add(event.rank)
            mirrors.due_s = mirrors.due_s or now_s + GATHER_S
    mirrors.put(event.rank, mirror)
    if current and event.failure == "unreachable" and not covered_on:
        _warn_uncovered(state, [event.rank], f"{event.node}: {mirror.reason}", now_s)
    if 0 < mirrors.logged_step_bytes < mirror.step_bytes / LOGGED_GROWTH:
        mirrors.logged_step_bytes = mirror.step_bytes
        state.log(f"rank {event.rank} now sends up to {size(mirror.step_bytes)} per step to its mirror")
    if current:
        note_delay(state, event, now_s)
    _report_coverage(state)


def reconcile_mirrors(state: JobState, event: AgentJoined, now_s: float) -> None:
    """Handle an agent that may have restarted: it has lost its mirrors, and may have been given more memory.

    Their workers would only notice at their next step, which does not come during a recovery.
    """
    mirrors, node, known = state.mirrors, event.node, state.nodes.get(event.node)
    # An agent that rejoins a restarted controller with its workers has kept running, unlike after a power cut.
    if known is None or (node in state.node_health.absent and event.workers):
        return
    left_s = known.since_s if known.suspect and node not in state.node_health.absent else now_s
    lost = [
        rank
        for rank, mirror in mirrors.by_rank.items()
        if mirror.covered_on == node
        and event.mirrors is not None
        and rank not in event.mirrors
        and mirrors.reported_s.get(rank, UNDATED) < left_s  # a later report may be newer than the event
    ]
    _uncover(state, lost, f"the agent of {node} has restarted", now_s)
    for rank in [rank for rank in mirrors.uncovered if node in mirrors.by_rank[rank].refused_by]:
        mirror = mirrors.by_rank[rank]
        mirrors.put(rank, replace(mirror, refused_by=tuple(one for one in mirror.refused_by if one != node)))
        mirrors.review.add(rank)


def _uncover(state: JobState, ranks: Sequence[int], why: str, now_s: float) -> None:
    for rank in ranks:
        state.mirrors.put(rank, replace(state.mirrors.by_rank[rank], covered_on=""))
    if running := [rank for rank in ranks if state.node_of_rank(rank)]:
        _warn_uncovered(state, running, why, now_s)


def _writes_mirror(state: JobState, event: MirrorChanged) -> bool:
    """Return whether the report is from the worker that trains the rank. In a migration it has two members."""
    newest = state.newest
    if newest is None or not state.is_member(event.worker) or state.rank_of(event.worker) != event.rank:
        return False
    return event.worker not in newest.donors or state.moves.pending


# ---- assignments --------------------------------------------------------------------------------


def _notice_nodes(state: JobState, now_s: float) -> None:
    """Queue the ranks that a change of nodes may affect."""
    mirrors = state.mirrors
    if mirrors.unreachable_s and now_s >= mirrors.retry_s:
        mirrors.retry_s = now_s + UNREACHABLE_S / 2
        mirrors.review.update(mirrors.unreachable_s)
    directory, draining = state.peer_directory, frozenset(state.moves.draining)
    # After a controller restart thousands of nodes rejoin, so look once, when the last has.
    seen = (directory.losses, draining, -1 if state.node_health.absent else len(directory.connected_peers))
    if seen == mirrors.nodes_seen:
        return
    mirrors.nodes_seen, usable = seen, directory.peers()
    if lost := [r for r, one in mirrors.by_rank.items() if one.covered_on and one.covered_on not in usable]:
        nodes = ", ".join(sorted({mirrors.by_rank[rank].covered_on for rank in lost}))
        _uncover(state, lost, f"{nodes} is gone", now_s)
    for rank, mirror in mirrors.by_rank.items():
        if mirror.node not in usable or mirror.node in draining or mirror.node == writer_node(state, rank):
            mirrors.review.add(rank)
    if (several := len(usable) > 1) != mirrors.several_nodes:
        mirrors.several_nodes = several
        mirrors.review.update(range(state.config.world_size))


def _expire_refusals(state: JobState, now_s: float) -> None:
    """Ask for the mirrors again that no node would hold. Its memory may have been short only for a while."""
    mirrors = state.mirrors
    if len(mirrors.assigned()) == len(mirrors.by_rank):
        mirrors.refusals_expire_s = None
        if not mirrors.uncovered:
            mirrors.refusal_rounds = 0
    elif mirrors.refusals_expire_s is None:
        mirrors.refusals_expire_s = now_s + REFUSAL_EXPIRY_S * 2**mirrors.refusal_rounds
    elif now_s >= mirrors.refusals_expire_s and state.incident is None:
        mirrors.refusals_expire_s = None
        mirrors.refusal_rounds += 1
        for rank in [rank for rank, mirror in mirrors.by_rank.items() if not mirror.node]:
            mirrors.put(rank, replace(mirrors.by_rank[rank], refused_by=()))
            mirrors.review.add(rank)


def _review(state: JobState, ranks: Iterable[int], now_s: float) -> None:
    """Decide again whether these ranks and their replicas need mirrors, and place those that do."""
    mirrors, wanted = state.mirrors, list[int]()
    if state.transparent and why_check_fails(state, SCRIPT):  # no recovery or save will read a mirror
        mirrors.unneeded.update(mirrors.by_rank)
        mirrors.sharing.owners.clear()
    elif state.config.redundancy == "mirror":
        wanted += ranks
    else:
        for shard in {state.protection.shards[rank] for rank in ranks if rank in state.protection.shards}:
            wanted += _review_replica_set(state, state.ranks_with_shard(shard))
    mirrors.unneeded.difference_update(wanted)
    if not wanted:
        return
    picker, given_up = NodePicker(state, mirrors.assigned().values(), excluded=state.moves.draining), []
    for rank in sorted(wanted):
        known = mirrors.by_rank.get(rank)
        mirror = known or MirrorState()
        if rank in mirrors.sharing.owners:
            mirror = replace(mirror, shared_with=tuple(state.replicas_of(rank)))
        elif mirror.shared_with and state.incident is None:  # else the replacements may still read it
            mirror = replace(mirror, shared_with=())
        awaits_room = mirror.failure == "refused" and mirror.node not in mirror.refused_by
        if awaits_room and mirror.covered_on in state.moves.evacuated:  # the refusal came before the drain
            mirror = replace(mirror, refused_by=(*mirror.refused_by, mirror.node))
        node = _choose_node(state, rank, mirror, picker, now_s)
        if node == writer_node(state, rank):
            mirrors.locality.returning.discard(rank)  # no other node takes it
        if node and node != mirror.node:
            mirror = replace(mirror, node=node, failure="", reason="")
        elif not node and (mirror.node or known is None):
            given_up.append(rank)
            mirror = replace(mirror, node="", covered_on="", reason=mirror.reason or "no node can hold it")
        mirrors.put(rank, mirror)
    if given_up:
        _warn_withdrawn(state, given_up)


def _is_required(state: JobState, rank: int) -> bool:
    return rank in state.mirrors.by_rank and state.mirrors.by_rank[rank].required


def _review_replica_set(state: JobState, replicas: Sequence[int]) -> list[int]:
    """Return the ranks of a replica set that should have mirrors, and note the others' as unneeded."""
    mirrors = state.mirrors
    owner = replicas[0]
    wanted: set[int] = set()
    if is_in_one_nvlink_domain(state, replicas):
        mirrors.sharing.owners.add(owner)
        # Unless all of them can be restored, the mirror would only slow the job.
        workers = state.generations[-1].ranks
        is_usable = not any(is_unprotected(state, workers[rank]) for rank in replicas)
        if is_usable and mirrors.sharing.stage is not SharingStage.GIVEN_UP:
            wanted.add(owner)
    else:
        mirrors.sharing.owners.discard(owner)
        nodes = (writer_node(state, rank) for rank in replicas)
        if mirror_helps(nodes, several_nodes=mirrors.several_nodes):
            return list(replicas)
    if mirrors.by_rank:
        # A replacement may still need an unneeded mirror, so that is dropped after the incident.
        mirrored = mirrors.by_rank.keys() & replicas
        mirrors.unneeded.update(mirrored)
        wanted.update(rank for rank in mirrored if _is_required(state, rank))
    return list(wanted)


def _choose_node(state: JobState, rank: int, mirror: MirrorState, picker: NodePicker, now_s: float) -> str:
    """Return the node for a rank's mirror, or "". Moving a mirror costs a snapshot, so a good one stays."""
    if mirror.failure == "unsupported":
        return ""
    own, usable = writer_node(state, rank), state.peer_directory.peers()
    valid = mirror.node in usable and mirror.node not in mirror.refused_by
    # A vacant rank keeps its lost node, and is reviewed when it has a worker again.
    is_own_available = (own in usable or mirror.node == own) and own not in state.moves.evacuated
    if _prefers_own_node(state, rank) and is_own_available and own not in mirror.refused_by:
        return own
    if valid and mirror.node != own and not _should_leave(state, rank, mirror.node, now_s):
        return mirror.node
    # Nodes are usually alike, so after a few refusals another one is only tried when the set of nodes changes.
    persists = len(mirror.refused_by) < MAX_REFUSALS or not mirror.node
    if persists and (other := picker.pick((own,), excluded=(mirror.node, *mirror.refused_by))):
        return other
    if valid and (mirror.node not in state.moves.evacuated or own in state.moves.draining):
        return mirror.node
    # Its own agent outlives the worker, but so would a replica on the same node, unless they share NVLink.
    is_wanted = state.config.redundancy == "mirror" or mirror.required or bool(mirror.shared_with)
    helps = is_wanted or not state.replicas_of(rank)
    if own not in usable:  # the rank is vacant, and is reviewed when it has a worker again
        return mirror.node if mirror.node not in mirror.refused_by else ""
    return own if helps and own not in mirror.refused_by else ""


def _should_leave(state: JobState, rank: int, node: str, now_s: float) -> bool:
    """Return whether to move a mirror off a node. A disconnected agent may still be serving its workers."""
    if node in state.moves.draining:
        return True
    since_s = state.mirrors.unreachable_s.get(rank)
    if since_s is None:
        return False
    suspect = (
        state.nodes[node].link is not AgentConnectionState.CONNECTED and node not in state.node_health.absent
    )
    return suspect or now_s >= since_s + UNREACHABLE_S


# ---- messages -----------------------------------------------------------------------------------


def _warn_uncovered(state: JobState, ranks: Sequence[int], why: str, now_s: float) -> None:
    mirrors = state.mirrors
    recent = mirrors.warned_s is not None and now_s < mirrors.warned_s + WARNING_INTERVAL_S
    if mirrors.outage or recent:
        return
    mirrors.outage, mirrors.warned_s = True, now_s
    state.persist("note", mirrors.take_changes())
    state.log(
        f"no mirror covers {name_ranks(sorted(ranks))} ({why}): training continues, and the mirror is "
        "rebuilt in the background",
        "warning",
    )


def _warn_withdrawn(state: JobState, ranks: Sequence[int]) -> None:
    """Log the first ranks that cannot be mirrored. The others usually follow, for the same reason."""
    mirrors = state.mirrors
    if mirrors.withdrawal_logged:
        return
    mirrors.withdrawal_logged = True
    state.log(
        f"cannot mirror {name_ranks(ranks)}: {mirrors.by_rank[ranks[0]].reason}. Training continues, but losing "
        "the last copy of a shard rolls all ranks back; `keepstep replicas` lists the affected ranks",
        "warning",
    )


def _report_coverage(state: JobState) -> None:
    """Log memory and traffic when all mirrors are first complete, and later the end of an outage."""
    mirrors = state.mirrors
    if not mirrors.complete or not mirrors.assigned():
        return
    if not mirrors.summarized:
        nodes = {rank: writer_node(state, rank) for rank in (*mirrors.by_rank, *mirrors.owners())}
        state.log(cost_line(summary := mirror_summary(mirrors.by_rank, nodes, state.config.redundancy)))
        mirrors.logged_step_bytes = summary["step_bytes"]
    elif mirrors.outage:
        state.log(f"all {'remaining ' if mirrors.uncovered else ''}mirrors are complete again")
    elif not mirrors.saved_uncovered:
        return
    mirrors.summarized, mirrors.outage = True, False
    state.persist("note", mirrors.take_changes())
