"""Decide which mirrors `--redundancy auto` keeps on their ranks' own nodes, because the network delays the steps.

Workers measure the delay, and `mirrors.py` assigns the nodes. The reasons for the rules are in this package's README.
The intervals need no timer: mirrors move only in a job that makes steps, and such a job reports its progress.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from keepstep.core.events import MirrorChanged
from keepstep.core.overhead import MIRROR_WINDOW_S, MIRROR_WINDOW_STEPS, overhead_of
from keepstep.core.state.job_state import JobState
from keepstep.core.state.lifecycle import JobPhase
from keepstep.core.state.protection.mirrors import MoveProgress
from keepstep.core.text import name_ranks, size

GATHER_S = 1.0  # the ranks finish their measurements at about the same time
MIN_SPEEDUP = 1.025  # half of the smallest delay that moves a mirror
MAX_FAILED_SAVES = 3  # in a row; a single one may be due to a failed worker
MIN_RETRY_INTERVAL_S = 600.0
MAX_DOUBLINGS = 6
RETRY_SHARE = 0.01  # of the time before the first retry
RETRY_DELAYED_STEPS = 12  # a window, and the steps until the decision takes effect
RETRY_STALLED_STEPS = 4  # to send all bases there and back
STUCK_STEPS = 12
STUCK_S = 10.0


def note_delay(state: JobState, event: MirrorChanged, now_s: float) -> None:
    """Record a worker's measurement of its assigned node."""
    locality = state.mirrors.locality
    rank = event.rank
    own = state.node_of_rank(rank)
    if own in state.moves.evacuated:
        return  # its mirror must be on another node, however slow
    is_returning = rank in locality.returning
    is_slow = event.network == "slow" or (is_returning and event.network == "slow_at_first")
    has_turned_back = is_returning and event.failure == "unreachable" and bool(event.covered_on)
    can_move = rank not in locality.local and own not in state.mirrors.by_rank[rank].refused_by
    if (is_slow or has_turned_back) and can_move and _crosses_network(state, event):
        if not locality.slow:
            locality.slow_since_s = now_s
        locality.slow[rank] = event
        locality.has_news = True
        locality.due_s = locality.due_s or now_s + GATHER_S
        return
    locality.slow.pop(rank, None)
    if not event.step_s or event.network == "slow_at_first" or event.covered_on != event.node:
        return
    if rank in locality.unproven:
        locality.measured.add(rank)
        locality.local_step_s = event.step_s
    elif is_returning and _crosses_network(state, event):
        locality.returning.remove(rank)
        if not locality.returning:
            _persist(state)
            state.log("the mirrors that returned to other nodes stay there")
    if rank not in locality.unproven:
        _warn_slow(state, event)


def advance_locality(state: JobState, now_s: float) -> None:
    """Make the decisions that are due. This runs after every event, so it scans the ranks only to decide."""
    locality = state.mirrors.locality
    locality.set_time(now_s)
    _notice_saves(state, now_s)
    if locality.due_s is not None and now_s < locality.due_s:
        return
    locality.due_s = None
    if not (locality.slow or locality.local or locality.returning):
        return
    if (
        state.phase is not JobPhase.RUNNING
        or state.incident
        or state.moves.pending
        or state.node_health.absent
    ):
        return
    if locality.local and (why := why_no_rollback(state)):
        _return_to_network(state, locality.local, why)
    elif locality.slow and now_s < locality.quiet_s and not locality.returning:
        return
    elif locality.slow and _may_leave_network(state, now_s):
        _leave_network(state, now_s)
    elif locality.unproven and len(locality.measured) == len(locality.unproven):
        _compare_steps(state, now_s)
    elif locality.local and now_s >= locality.retry_s and not state.checkpoints.saves:
        _return_to_network(state, locality.local, "the network may have become faster")
    else:
        _watch_moves(state, now_s)


def _crosses_network(state: JobState, event: MirrorChanged) -> bool:
    own = _host_of(state, state.node_of_rank(event.rank))
    other = _host_of(state, event.node)
    return own != other and not other.startswith("127.")


def _host_of(state: JobState, node: str) -> str:
    return state.peer_directory.peers().get(node, "").rpartition(":")[0]


def _notice_saves(state: JobState, now_s: float) -> None:
    """Let the ranks measure again after a save that may have caused their delay, by using the same network."""
    locality = state.mirrors.locality
    for save in state.checkpoints.saves.values():
        if not locality.slow or save.started_s < locality.slow_since_s:
            window_s = max(MIRROR_WINDOW_S, MIRROR_WINDOW_STEPS * state.moves.step_timer.step_s)
            locality.quiet_s = now_s + min(now_s - save.started_s, 3 * window_s)


def why_no_rollback(state: JobState) -> str | None:
    """Return why checkpoints do not limit what a lost host would cost, or None."""
    checkpoints = state.checkpoints
    if checkpoints.obstacle or checkpoints.failures_in_a_row >= MAX_FAILED_SAVES:
        return "checkpoints cannot be saved"
    if checkpoints.totals.newest is None:
        return "there is no checkpoint to roll back to"
    return None


def why_mirrors_stay(state: JobState) -> str | None:
    """Return why this job must keep its coverage, whatever that costs, or None."""
    config = state.config
    if config.redundancy != "auto":
        return f"--redundancy {config.redundancy} is set"
    if config.require_protection:
        return "--require-protection is set"
    if config.checkpoints is None:
        return "the job has no --checkpoint-dir"
    if not config.max_restarts:
        return "--max-restarts 0 allows no rollback"
    if state.checkpoints.obstacle or state.checkpoints.totals.last_error:
        return "checkpoints cannot be saved"
    return None


def _may_leave_network(state: JobState, now_s: float) -> bool:
    """Return whether the slow mirrors may move now. Otherwise warn, or request the checkpoint that they wait for."""
    locality = state.mirrors.locality
    if why := why_mirrors_stay(state):
        if locality.has_news:
            locality.has_news = False
            _warn_slow(state, _slowest(state), why)
        return False
    if state.checkpoints.totals.newest is None:
        state.checkpoints.save_soon(now_s)
        return False
    return now_s >= locality.stay_until_s


def _slowest(state: JobState) -> MirrorChanged:
    """Return the report that stands for the job. The other ranks spend part of its delay in collectives."""
    return max(state.mirrors.locality.slow.values(), key=lambda event: event.delay_percent)


# ---- moves --------------------------------------------------------------------------------------


def _leave_network(state: JobState, now_s: float) -> None:
    locality = state.mirrors.locality
    slowest = _slowest(state)
    ranks = sorted(locality.slow)
    if not locality.local and now_s > locality.retry_s + _retry_interval_s(state):
        locality.retries = 0  # the network has kept up for long, so this is a new problem
    if slowest.step_s:
        if not locality.unproven or slowest.step_s > locality.network_step_s:
            locality.network_step_s = slowest.step_s
            locality.delay_percent = slowest.delay_percent
        # Steps do not wait for a failed mirror, so its move restores the coverage and may save no time.
        locality.unproven.update(rank for rank in ranks if not locality.slow[rank].failure)
    cause = _delay_clause(state, slowest) if slowest.step_s else f"{slowest.node}: {slowest.reason}"
    if not locality.returning.isdisjoint(ranks):  # the retry has failed, so start no further moves
        ranks += _refused_moves(state) & locality.returning
    _keep_local(state, set(ranks), cause, now_s)


def _keep_local(state: JobState, ranks: Collection[int], cause: str, now_s: float) -> None:
    locality = state.mirrors.locality
    locality.local.update(ranks)
    locality.returning.difference_update(ranks)
    locality.retry_s = now_s + _retry_interval_s(state)
    _reassign(state, ranks)
    state.log(
        f"{cause}. The mirrors of {name_ranks(sorted(ranks))} move to their own nodes, so losing such a host rolls "
        f"back to a checkpoint. The network is tried again in {locality.retry_in_s / 60:.0f} min; "
        "--redundancy mirror keeps mirrors on other nodes",
        "warning",
    )


def _return_to_network(state: JobState, ranks: Collection[int], why: str) -> None:
    locality = state.mirrors.locality
    ranks = sorted(ranks)
    locality.local.difference_update(ranks)
    assigned = state.mirrors.assigned()  # a mirror that does not move is not measured again
    locality.returning.update(rank for rank in ranks if assigned.get(rank) == state.node_of_rank(rank))
    locality.retries += 1
    locality.end_comparison()
    _reassign(state, ranks)
    state.log(f"the mirrors of {name_ranks(ranks)} return to other nodes, because {why}")


def _compare_steps(state: JobState, now_s: float) -> None:
    """Undo a move that has not helped. The last rank to report has measured the steps after all moves."""
    locality = state.mirrors.locality
    times = (
        f"{locality.local_step_s:.3g} s with local mirrors, and took {locality.network_step_s:.3g} s before"
    )
    if locality.network_step_s < MIN_SPEEDUP * locality.local_step_s:
        locality.stay_until_s = now_s + _retry_interval_s(state)
        _return_to_network(state, locality.unproven, f"a step takes {times}")
        return
    added_s = locality.network_step_s - locality.local_step_s
    locality.delay_percent = round(100 * overhead_of(added_s=added_s, total_s=locality.network_step_s))
    locality.end_comparison()
    _persist(state)
    state.log(f"a step takes {times}: the network added {locality.delay_percent}%")


def _watch_moves(state: JobState, now_s: float) -> None:
    """Record the end of the moves. Give up refused ones once no other completes, which would free memory."""
    mirrors = state.mirrors
    locality = mirrors.locality
    current = MoveProgress(moving=len(mirrors.former_nodes), step=state.progress.published, at_s=now_s)
    last = locality.progress
    if last is None or last.moving != current.moving:
        locality.progress = current
        if last is not None and not current.moving:
            state.persist("note", mirrors.take_changes())
        return
    if current.step < last.step + STUCK_STEPS or now_s < last.at_s + STUCK_S:
        return
    locality.progress = current
    refused = _refused_moves(state)
    if ranks := sorted(refused & locality.local):
        state.log(
            f"the mirrors of {name_ranks(ranks)} cannot move to their own nodes ({mirrors.by_rank[ranks[0]].reason}). "
            "A move needs room for one more mirror per node; --redundancy local needs none",
            "warning",
        )
        for rank in ranks:
            mirror = mirrors.by_rank[rank]
            mirrors.put(rank, replace(mirror, node=mirror.covered_on, failure="", reason=""))
        for group in (locality.local, locality.unproven, locality.measured):
            group.difference_update(ranks)
        locality.stay_until_s = now_s + _retry_interval_s(state)
        locality.retries += 1
        _reassign(state, ranks)
    elif (ranks := sorted(refused & locality.returning)) and not why_no_rollback(state):
        mirror = mirrors.by_rank[ranks[0]]
        _keep_local(state, ranks, f"{mirror.node}: {mirror.reason}", now_s)
    elif ranks:  # no checkpoint limits the cost of a lost host, so other nodes are asked
        for rank in ranks:
            mirror = mirrors.by_rank[rank]
            mirrors.put(rank, replace(mirror, refused_by=(*mirror.refused_by, mirror.node)))
        _reassign(state, ranks)


def _refused_moves(state: JobState) -> set[int]:
    return {rank for rank in state.mirrors.former_nodes if state.mirrors.by_rank[rank].failure == "refused"}


def _retry_interval_s(state: JobState) -> float:
    locality = state.mirrors.locality
    wait_share = locality.delay_percent / (100 + locality.delay_percent)
    cost_s = locality.network_step_s * (RETRY_STALLED_STEPS + RETRY_DELAYED_STEPS * wait_share)
    return max(MIN_RETRY_INTERVAL_S, cost_s / RETRY_SHARE) * 2.0 ** min(locality.retries, MAX_DOUBLINGS)


def _reassign(state: JobState, ranks: Collection[int]) -> None:
    locality = state.mirrors.locality
    for rank in ranks:
        locality.slow.pop(rank, None)
    locality.progress = None
    state.mirrors.review.update(ranks)
    _persist(state)


def _persist(state: JobState) -> None:
    state.persist("note", state.mirrors.locality.note())


# ---- messages -----------------------------------------------------------------------------------


def _delay_clause(state: JobState, event: MirrorChanged) -> str:
    is_local = event.node == state.node_of_rank(event.rank)
    target = "its own agent" if is_local else f"{event.node} ({_host_of(state, event.node)})"
    rate = f" at {size(event.bytes_per_s)}/s" if event.bytes_per_s else ""
    return (
        f"mirrors delay each step by at least {event.delay_percent}%: rank {event.rank} sends up to "
        f"{size(event.step_bytes)} per step to {target}{rate}"
    )


def _warn_slow(state: JobState, event: MirrorChanged, why_they_stay: str | None = None) -> None:
    """Log that steps wait for a mirror that does not move, and again if the delay doubles."""
    if event.delay_percent <= 2 * state.mirrors.logged_delay_percent:
        return
    state.mirrors.logged_delay_percent = event.delay_percent
    if event.node == state.node_of_rank(event.rank):
        fix = "Leave a CPU core free for each rank's mirror"
        choice = "give up mirrors with --redundancy off"
    else:
        fix = "Select a faster network with GLOO_SOCKET_IFNAME or --advertise INTERFACE"
        choice = "use --redundancy local, which needs no network but does not cover a lost host"
    stay = f". Mirrors stay on other nodes because {why_they_stay}" if why_they_stay else ""
    state.log(f"{_delay_clause(state, event)}. {fix}, compute more per step, or {choice}{stay}", "warning")
