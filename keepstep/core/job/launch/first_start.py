"""The first start of a job: workers get their ranks up front, as under torchrun.

Until a worker chooses a mode, by calling `keepstep.init()` or `init_process_group`, there is no generation. A
script that never does runs to its end in this state, unprotected: the job succeeds when every rank exits with 0,
and fails when one does not.
"""

from __future__ import annotations

import signal
from collections.abc import Sequence

from keepstep.core.job.missing_nodes import blame_missing_nodes
from keepstep.core.job.protection.script_restarts import (
    begin_script_restart,
    why_no_script_restart,
    with_outcome,
)
from keepstep.core.job.protection.self_checks import why_no_mode
from keepstep.core.launch import BEFORE_INIT
from keepstep.core.process_status import blame_for_exit, describe_status, exit_code_of
from keepstep.core.state.job_state import JobState
from keepstep.core.state.launch import STEPS_UNKNOWN
from keepstep.core.state.lifecycle import JobPhase
from keepstep.core.state.membership import Place, Worker
from keepstep.exit_codes import EXIT_USAGE

NOTICE_S = 10.0
CAUSE_WAIT_S = 3.0
STARTING_S = 300.0  # for a script that can choose a mode: imports from a shared file system take minutes
# A rank is lost with its node, or fails without its peer: gloo raises an exception, and NCCL's watchdog aborts.
NODE_LOSS_STATUSES = (None, 1, -signal.SIGABRT)
NOTICE = "until it does, the job runs unprotected, as under torchrun, and spares are not used"


def slots_for_start(state: JobState, now_s: float) -> list[Place]:
    """Return the free slots, best first. A restart leaves out a node with a failed GPU or link if the others suffice."""
    config = state.config
    free = state.free_slots()
    if not state.members.launch.restart_count or state.members.active_count():
        return free
    healthy: dict[str, list[Place]] = {}
    for node, slot in free:
        if node not in state.node_health.impaired and not state.node_groups.avoids((node, slot), now_s):
            healthy.setdefault(node, []).append((node, slot))
    per_node = config.ranks_per_node or config.world_size
    whole = [place for places in healthy.values() if len(places) >= per_node for place in places[:per_node]]
    if len(whole) < config.world_size:
        return free
    return list(dict.fromkeys([*whole[: config.world_size], *free]))


def assign_ranks(state: JobState, now_s: float) -> None:
    """Give the next workers ranks in slot order, if the whole world can start at once."""
    members, config = state.members, state.config
    launch = members.launch
    if state.generations or members.active_count():
        return
    slots = slots_for_start(state, now_s)[: config.world_size]
    if len(slots) < config.world_size:
        return
    if members.for_spares(*slots[-1]) and not (config.min_nodes or launch.obstacle):
        return
    if not launch.restart_count and not launch.obstacle:
        expected = config.expects_init or config.transparent
        launch.notice_at_s = now_s + (STARTING_S if expected else NOTICE_S)
    launch.ranks = {members.next_number + rank: rank for rank in range(config.world_size)}
    launch.master_addr = state.nodes[slots[0][0]].peer.rpartition(":")[0].strip("[]")
    body = {"master_addr": launch.master_addr, "restart_count": launch.restart_count}
    state.persist("note", {"about": "launch", "first_worker": members.next_number, **body})


def before_init(state: JobState) -> bool:
    """Return whether the ranks are running and no worker has chosen a mode."""
    members = state.members
    launch = members.launch
    if state.generations or not launch.ranks:
        return False
    if launch.obstacle:
        return True
    if not launch.init_called:
        checked = bool(state.spare_pool.tests or members.failed_checks)
        launch.init_called = checked or any(one.readiness != BEFORE_INIT for one in members.idle())
    return not launch.init_called


def runs_unprotected(state: JobState) -> bool:
    """Return whether to assume that the script never chooses a mode. No more workers may start then."""
    launch = state.members.launch
    expects_mode = state.config.expects_init and not (launch.exited_without_init or launch.obstacle)
    return not expects_mode and before_init(state)


def supervise(state: JobState, now_s: float) -> bool:
    """Act on the exits of the initial ranks. Returns whether the caller should continue to assemble the world."""
    members, launch = state.members, state.members.launch
    if state.generations or not (launch.ranks or launch.relaunching):
        return True
    if launch.relaunching:
        if members.alive_count():
            return False
        launch.relaunching = False
        launch.ranks = {}
        return True
    ended = [worker for worker in members.inactive() if worker.number in launch.ranks]
    failed = [worker for worker in ended if worker.status != 0]
    if failed and state.transparent:
        _fail_or_relaunch(state, failed[0], now_s)
        return state.phase is not JobPhase.OVER and supervise(state, now_s)
    if not before_init(state):
        for worker in ended:
            if worker.status == 0:
                reason = (
                    f"{_name(state, worker)} exited without calling {init_call(state)}, although other ranks "
                    "call it"
                )
                state.end(EXIT_USAGE, reason, now_s, by="usage")
        return state.phase is not JobPhase.OVER
    unprotected = runs_unprotected(state)
    if launch.notice_at_s is not None and (now_s >= launch.notice_at_s or launch.exited_without_init):
        launch.notice_at_s = None
        state.log(with_outcome(state, f"{why_no_mode(state)}: {NOTICE}"), "warning")
    if not unprotected:
        return True
    state.stop_waiting()
    state.members.launch.idle_until_s = launch.notice_at_s
    if failed and state.script_restarts.saves is not None:
        # A survivor's exit may be reported before its cause, which decides about a restart.
        launch.gather_until_s = launch.gather_until_s or now_s + CAUSE_WAIT_S
        if now_s < launch.gather_until_s:
            launch.idle_until_s = launch.gather_until_s
            return False
        launch.gather_until_s = None
    if failed:
        _fail_or_relaunch(state, failed[0], now_s)
        return state.phase is not JobPhase.OVER and supervise(state, now_s)
    if len(ended) == len(launch.ranks):
        state.end(0, f"all ranks have finished, unprotected: {why_no_mode(state)}", now_s)
    return False


def _fail_or_relaunch(state: JobState, worker: Worker, now_s: float) -> None:
    """As under torchrun, ranks are restarted only if --max-restarts asks for it, or else by `script_restarts`."""
    launch, config = state.members.launch, state.config
    when = " before it reached keepstep.init()" if config.expects_init and not launch.obstacle else ""
    error = f" ({worker.machine_error})" if worker.machine_error else ""
    reason = (
        f"{_name(state, worker)} {describe_status(worker.status)}{error}{when}: "
        f"see logs/worker-{worker.number}.stderr in the run directory"
    )
    loss = blame_missing_nodes(state, now_s) if worker.status in NODE_LOSS_STATUSES else None
    if loss is not None and state.incident is not None:
        state.incident.evidence[STEPS_UNKNOWN] = not launch.mode
        reason = loss if worker.status is None else f"{loss}; then {reason}"
    rejection = why_no_script_restart(state, now_s)
    if rejection and (config.default_restart_budget or launch.restart_count >= config.max_restarts):
        if state.script_restarts.saves is not None:
            reason = f"{reason}; {rejection}"
        # A script that cannot choose a mode, or has not for minutes, may have been training.
        can_choose = config.expects_init or config.transparent
        is_starting = can_choose and launch.notice_at_s is not None
        by = blame_for_exit(worker.status, worker.machine_error, is_starting=is_starting)
        state.end(exit_code_of(worker.status) or 1, reason, now_s, by="" if loss else by)
        return
    how = f"({launch.restart_count + 1} of {config.max_restarts})"
    if rejection is None:
        # The guarantee must count this failure, although it no longer ends the job.
        incident = state.incident or state.open_incident("death", reason, now_s, None, None)
        incident.evidence[STEPS_UNKNOWN] = True
        state.recovery.script_failed(exit_code_of(worker.status))
        how = f"from {begin_script_restart(state, now_s)}"
    state.close_incident(now_s, "rollback")
    launch.restart_count += 1
    launch.relaunching = True
    state.members.launch.idle_until_s = None
    state.log(f"{reason}; restarting all ranks {how}", "warning")
    for other in state.members.active():
        state.kill(other.number, reason, config.stop_grace_s)


def init_call(state: JobState) -> str:
    """Name the call with which this job's script joins it."""
    return "init_process_group" if state.transparent else "keepstep.init()"


def in_rank_order(state: JobState, candidates: Sequence[Worker]) -> list[Worker]:
    """Return one candidate per rank, or none if there are too few. Workers keep the rank they started with."""
    ranks, size = state.members.launch.ranks, state.config.world_size
    fixed = {ranks[worker.number]: worker for worker in candidates if worker.number in ranks}
    others = state.members.in_slot_order(worker for worker in candidates if worker.number not in ranks)
    if len(fixed) + len(others) < size:
        return []
    free = iter(others)
    return [fixed.get(rank) or next(free) for rank in range(size)]


def _name(state: JobState, worker: Worker) -> str:
    rank = state.members.launch.ranks[worker.number]
    return f"rank {rank}: worker {worker.number} (slot {worker.slot} of {worker.node})"
