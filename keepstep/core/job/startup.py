"""Start or restart all ranks: wait for enough nodes and workers, then assign ranks in slot order."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice

from keepstep.core.job.broadcast import start_generation
from keepstep.core.job.failures.policy_fallback import reuse_quarantined_slots
from keepstep.core.job.first_start import (
    assign_ranks,
    before_init,
    in_rank_order,
    init_call,
    runs_unprotected,
    supervise,
)
from keepstep.core.job.protection.placement import store_node
from keepstep.core.job.protection.restart_budget import may_restart_all, needs_explicit_limit
from keepstep.core.job.resuming import (
    candidates_are_known,
    checkpoint_to_load,
    generation_started,
    prepare_rollback,
)
from keepstep.core.job.scheduling.backfill import describe_evictions, reclaim_all
from keepstep.core.job.scheduling.node_groups import waits_for_exits
from keepstep.core.job.waiting import wait_for
from keepstep.core.state.generations import fresh_generation
from keepstep.core.state.job_state import JobState
from keepstep.core.state.launch import BEFORE_INIT, MODEL_AWARE
from keepstep.core.state.membership import Worker, WorkerStage

MAX_LISTED_SLOTS = 3


def restart_all_ranks(
    state: JobState, resolution: str, reason: str, now_s: float, *, counted: bool = True
) -> None:
    """Kill every worker that has reached init(). The next generation starts from the top of the script.

    The restart budget applies only if it is `counted`.
    """
    assert state.incident is not None
    state.incident.resolution = resolution
    if counted and not may_restart_all(state, now_s):
        used, limit = state.restarts.counted, state.config.max_restarts
        why = f"the job has already been restarted {used} times (max restarts {limit})"
        if needs_explicit_limit(state):
            why = "as under torchrun, all ranks are restarted only if --max-restarts is given"
        state.end(state.last_exit_code or 1, f"{reason}; {why}", now_s)
        return
    if counted:  # with checkpoints, only a job that gets past this step counts as healthy again
        state.restarts.note(state.published if state.config.checkpoints else 0, now_s)
    if state.transparent:
        state.start_failures = 0  # those of spares may be due to the sandbox
    state.members.launch.restart_count += 1
    body = {"reason": reason, "resolution": resolution, "at_s": now_s, "counted": state.restarts.counted}
    state.persist("note", {"about": "restart", **body})
    origin = "the newest checkpoint" if state.checkpoints.saved_step else "the start of the script"
    state.log(f"{reason}: restarting all ranks from {origin}", "warning")
    discard_ranks(state, reason, now_s)


def discard_ranks(state: JobState, reason: str, now_s: float) -> None:
    """Kill the workers that hold state. A fresh generation follows."""
    prepare_rollback(state)
    state.restarting, state.published, state.setup_over = True, 0, False
    state.failure_report = state.waiting = state.gather_until_s = None
    reclaim_all(state, "all ranks are restarting", now_s)
    for worker in state.members.active():
        # A worker that has not reached init() holds no state from before the restart. In transparent mode it
        # is in the sandbox, where the effects of the script's setup would be lost. On GPUs, it could take a rank
        # away from its node group.
        if worker.stage is not WorkerStage.STARTING or state.transparent or state.members.whole_nodes:
            state.kill(worker.number, reason)


def advance_startup(state: JobState, now_s: float) -> None:
    size = state.config.world_size
    if not state.begun or not supervise(state, now_s):
        return
    missing_nodes = state.config.nodes - (len(state.nodes) - len(state.members.spare_nodes))
    if missing_nodes > 0 and not state.generations:
        what = f"{missing_nodes} of {state.config.nodes} nodes to join"
        wait_for(state, what, now_s, times_out=True)
        return
    if not candidates_are_known(state, now_s):
        state.idle_until_s = None
        if state.checkpoints.node or state.over is not None:
            state.waiting = None
        else:
            wait_for(state, "a node that can read the checkpoint directory", now_s, times_out=True)
        return
    keeps_slots = state.transparent or waits_for_exits(state, now_s)
    if keeps_slots and not state.members.active_count() and state.members.alive_count():
        wait_for(state, "the previous workers to exit", now_s, times_out=True, skip_first_log=True)
        return  # so that ranks get their own slots again
    reuse_quarantined_slots(state, size - state.members.active_count(), f"for world size {size}")
    assign_ranks(state, now_s)
    wanted = size + _spares_at_start(state) - state.members.active_count()
    if wanted > 0:
        state.start_workers(state.free_slots()[:wanted], "job start")
    if runs_unprotected(state):
        supervise(state, now_s)
        return
    leaving = [job for (node, _), job in state.fill.by_slot.items() if node not in state.suspected]
    if leaving:  # repeated, in case an earlier controller exited before sending it
        reclaim_all(state, "all ranks are restarting", now_s)
    if not leaving and state.members.idle_count() >= size and len(spares := state.spares()) >= size:
        state.waiting = None
        chosen = _first_in_slot_order(state, spares, now_s)
        if chosen:
            numbers = [worker.number for worker in chosen]
            store = store_node(state, frozenset(numbers).__contains__)
            generation = fresh_generation(state.generations, numbers, store, checkpoint_to_load(state))
            reason = f"{size} workers are ready: all ranks start at step {generation.start_step}"
            start_generation(state, generation, reason, now_s)
            generation_started(state, generation, now_s)
            for worker in state.members.active():
                if worker.number in state.members.launch.ranks and not state.is_member(worker.number):
                    state.kill(worker.number, "a spare has taken the rank that it was started with")
            if state.transparent:
                state.refill_at_s = now_s
        return
    state.idle_until_s = None
    alive = state.members.alive_count()
    active = state.members.waiting_count()
    what = f"{size - state.members.idle_count()} of {size} workers to reach {init_call(state)}"
    if active < size:
        missing = size - active
        what = f"{missing} free slot{'s' if missing > 1 else ''} for world size {size}{_describe_quarantined(state)}"
    elif state.members.idle_count() >= size and state.moves.draining:
        drained = ", ".join(sorted(state.moves.draining))
        what = (
            f"{size - len(state.spares())} of {size} workers on nodes that are not drained (drained: "
            f"{drained})"
        )
    elif leaving:
        what = describe_evictions(leaving)
    elif state.members.launch.notice_at_s is None and before_init(state):
        state.waiting = None  # already reported, and it may last for the whole job
        return
    ending = bool(alive) and active < size and alive >= size
    wait_for(state, what, now_s, times_out=active < size and not ending, skip_first_log=True)


def _spares_at_start(state: JobState) -> int:
    """In transparent mode, spares start once there is a generation, so that none can become an original rank."""
    undecided = state.config.transparent and state.members.launch.mode != MODEL_AWARE
    return 0 if undecided or runs_unprotected(state) else state.config.spares


def _describe_quarantined(state: JobState) -> str:
    """Describe the quarantined slots, to explain why the job has not started."""
    lost = state.members.quarantined
    named = ", ".join(f"slot {slot} of {node}" for node, slot in islice(lost, MAX_LISTED_SLOTS))
    more = f" and {len(lost) - MAX_LISTED_SLOTS} more" if len(lost) > MAX_LISTED_SLOTS else ""
    return f" (quarantined after failed checks: {named}{more})" if lost else ""


def _first_in_slot_order(state: JobState, spares: Sequence[Worker], now_s: float) -> list[Worker]:
    """Choose the workers for ranks 0..N-1, preferring the first slots unless those are slow to start."""
    living = [worker for worker in state.members.active() if worker.stage is not WorkerStage.RUNNING]
    preferred = in_rank_order(state, living)
    if all(worker.stage is WorkerStage.IDLE for worker in preferred):
        return preferred
    if state.idle_until_s is None:
        state.idle_until_s = now_s + state.config.idle_grace_s
    if now_s < state.idle_until_s:
        return []
    state.idle_until_s = now_s + max(state.config.idle_grace_s, 1.0)  # in case they are too few
    # A spare that waits before init() is no further than a rank that is still preparing its data.
    return in_rank_order(state, [spare for spare in spares if spare.readiness != BEFORE_INIT])
