"""Start or restart all ranks: wait for enough nodes and workers, then assign ranks in slot order."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice

from keepstep.core.job.broadcast import start_generation
from keepstep.core.job.checkpointing.own_checkpoints import own_saves_since
from keepstep.core.job.failures.policy_fallback import reuse_quarantined_slots
from keepstep.core.job.launch.first_start import (
    assign_ranks,
    before_init,
    in_rank_order,
    init_call,
    runs_unprotected,
    slots_for_start,
    supervise,
)
from keepstep.core.job.launch.sizes import (
    describe_size,
    has_waited_for_nodes,
    largest_size,
    record_resize,
    smaller_size,
    usable_nodes,
)
from keepstep.core.job.missing_nodes import blame_missing_nodes
from keepstep.core.job.protection.restart_budget import needs_own_checkpoint, why_no_restart
from keepstep.core.job.protection.script_restarts import begin_script_restart
from keepstep.core.job.resuming import (
    candidates_are_known,
    checkpoint_to_load,
    generation_started,
    prepare_rollback,
)
from keepstep.core.job.scheduling.backfill import describe_evictions, reclaim_all
from keepstep.core.job.scheduling.node_groups import waits_for_exits
from keepstep.core.job.scheduling.preemption import request_machine
from keepstep.core.job.waiting import wait_for
from keepstep.core.launch import BEFORE_INIT, MODEL_AWARE
from keepstep.core.state.generations import fresh_generation
from keepstep.core.state.incident import RESIZE
from keepstep.core.state.incident_text import plain_reason
from keepstep.core.state.job_state import JobState
from keepstep.core.state.lifecycle import JobPhase
from keepstep.core.state.membership import Worker, WorkerStage

MAX_LISTED_SLOTS = 3


def restart_all_ranks(
    state: JobState, resolution: str, reason: str, now_s: float, *, counted: bool = True
) -> None:
    """Kill every worker that has reached init(). The next generation starts from the top of the script.

    The restart budget applies only if it is `counted`, and not if the job is about to shrink.
    """
    assert state.incident is not None
    if state.incident.cause == "complaint":
        blame_missing_nodes(state, now_s)
    state.incident.resolution = resolution
    counted = counted and not smaller_size(state)
    if counted and (why := why_no_restart(state, now_s)):
        state.end_or_resize(state.recovery.last_exit_code or 1, f"{reason}; {why}", now_s)
        return
    origin = "the newest checkpoint" if state.checkpoints.saved_step else "the start of the script"
    if counted and needs_own_checkpoint(state):
        origin = begin_script_restart(state, now_s)
    if counted:  # with checkpoints, only a job that gets past this step counts as healthy again
        state.restarts.note(state.progress.published if state.config.checkpoints else 0, now_s)
    if state.transparent:
        state.restarts.forget_start_failures()  # those of spares may be due to the sandbox
    state.members.launch.restart_count += 1
    body = {"reason": reason, "resolution": resolution, "at_s": now_s, "counted": state.restarts.counted}
    state.persist("note", {"about": "restart", **body})
    text = f"{state.incident.without_causes(reason)}: restarting all ranks from {origin}"
    state.log(text, "warning", brief=plain_reason(text))
    discard_ranks(state, reason)


def discard_ranks(state: JobState, reason: str, *, keeps_candidates: bool = False) -> None:
    """Kill the workers that hold state. A fresh generation follows."""
    prepare_rollback(state, keeps_candidates=keeps_candidates)
    state.lifecycle.restart()
    state.progress.restart_from(0)
    state.recovery.ranks_discarded()
    state.stop_waiting()
    reclaim_all(state, "all ranks are restarting")
    for worker in state.members.active():
        # A worker that has not reached init() holds no state from before the restart. In transparent mode it
        # is in the sandbox, where the effects of the script's setup would be lost. On GPUs, it could take a rank
        # away from its node group.
        if worker.stage is not WorkerStage.STARTING or state.transparent or state.members.whole_nodes:
            state.kill(worker.number, reason)


def restart_with_size(state: JobState, size: int, reason: str, now_s: float, grace_s: float = 0.0) -> None:
    """Kill all workers, because spares know the old size too, and start again. It costs no restart budget."""
    if state.newest is not None:
        incident = state.incident or state.open_incident(RESIZE, reason, now_s, None, None)
        step = max(state.committed_steps(), state.checkpoints.reached, state.checkpoints.saved_step)
        facts = {"from": len(state.newest.ranks), "step": step, **incident.evidence.get(RESIZE, {})}
        incident.evidence[RESIZE] = {**facts, "to": size}
        incident.steps_lost = max(incident.steps_lost, step)  # until the ranks have loaded a checkpoint
        state.persist("incident_phase", incident.body())
    body = {"world_size": size, "reason": reason, "failed_sizes": sorted(state.resize.failed_sizes)}
    state.persist("note", {"about": RESIZE, **body})
    verb = "restarting" if state.members.workers else "starting"
    state.log(f"{reason}: {verb} all ranks on {describe_size(state, size)}", "warning")
    for worker in state.members.active():
        state.kill(worker.number, reason, grace_s)
    discard_ranks(state, reason)
    state.set_world_size(size)


def try_another_size(state: JobState, reason: str, now_s: float) -> None:
    """Give up a size at which the script does not start. If no other fits on the nodes, wait for more."""
    failed = state.config.world_size
    state.resize.size_failed(failed)
    state.log(reason, "error")
    why = f"the script does not start on {describe_size(state, failed)}"
    restart_with_size(state, largest_size(state) or state.resize.trained_size, why, now_s)


def _has_its_nodes(state: JobState, now_s: float) -> bool:
    """Return whether workers may start. With a range of nodes, first choose a size that fits on those there are."""
    config, members = state.config, state.members
    missing = 0 if state.generations else config.nodes - (len(state.nodes) - len(members.spare_nodes))
    if config.min_nodes:
        is_first = missing > 0 and state.resize.first_worker is None
        size = largest_size(state) if is_first else smaller_size(state)
        if has_waited_for_nodes(state, size, now_s):
            restart_with_size(state, size, "no further node has joined", now_s)
            return True
        if size:
            state.checkpoints.cancel_search()
            state.members.launch.idle_until_s = None
            wait_for(state, "more nodes to join", now_s, times_out=False, skip_first_log=True)
            return False
        missing = config.min_nodes - usable_nodes(state) if is_first else 0
    if missing > 0:
        wait_for(
            state, f"{missing} of {config.min_nodes or config.nodes} nodes to join", now_s, times_out=True
        )
    return missing <= 0


def advance_startup(state: JobState, now_s: float) -> None:
    if state.phase is JobPhase.NEW or not supervise(state, now_s) or not _has_its_nodes(state, now_s):
        return
    size = state.config.world_size
    if not candidates_are_known(state, now_s):
        state.members.launch.idle_until_s = None
        if state.checkpoints.node or state.phase is JobPhase.OVER:
            state.stop_waiting()
        else:
            wait_for(state, "a node that can read the checkpoint directory", now_s, times_out=True)
        return
    keeps_slots = state.transparent or state.config.min_nodes or waits_for_exits(state, now_s)
    if keeps_slots and not state.members.active_count() and state.members.alive_count():
        wait_for(state, "the previous workers to exit", now_s, times_out=True, skip_first_log=True)
        return  # so that ranks get their own slots again
    reuse_quarantined_slots(state, size - state.members.active_count(), f"for world size {size}")
    assign_ranks(state, now_s)
    wanted = size + _spares_at_start(state) - state.members.active_count()
    # A worker of an unprotected script could not be given a rank later.
    launch = state.members.launch
    if wanted > 0 and (launch.ranks or not launch.obstacle):
        state.start_workers(slots_for_start(state, now_s)[:wanted], "job start")
    if runs_unprotected(state):
        supervise(state, now_s)
        return
    leaving = [
        job for (node, _), job in state.fill.by_slot.items() if node not in state.node_health.suspected
    ]
    if leaving:  # repeated, in case an earlier controller exited before sending it
        reclaim_all(state, "all ranks are restarting")
    if not leaving and state.members.idle_count() >= size and len(spares := state.spares()) >= size:
        state.stop_waiting()
        chosen = _first_in_slot_order(state, spares, now_s)
        if chosen:
            numbers = [worker.number for worker in chosen]
            checkpoint = checkpoint_to_load(state)
            generation = fresh_generation(
                state.generations, numbers, checkpoint, own_saves_since(state, checkpoint)
            )
            state.checkpoints.note_loaded_size(checkpoint, size)
            record_resize(state, generation)
            ready = "1 worker is ready" if size == 1 else f"{size} workers are ready"
            reason = f"{ready}: all ranks start at step {generation.start_step}"
            start_generation(state, generation, reason, now_s)
            generation_started(state, generation, now_s)
            for worker in state.members.active():
                if worker.number in state.members.launch.ranks and not state.is_member(worker.number):
                    state.kill(worker.number, "a spare has taken the rank that it was started with")
            if state.transparent:
                state.spare_pool.schedule_refill(now_s)
        return
    state.members.launch.idle_until_s = None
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
        state.stop_waiting()  # already reported, and it may last for the whole job
        return
    ending = bool(alive) and active < size and alive >= size
    if active < size and not ending and launch.restart_count:
        what = request_machine(state, f"the restart needs {what}", now_s) or what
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
    if state.members.launch.idle_until_s is None:
        state.members.launch.idle_until_s = now_s + state.config.idle_grace_s
    if now_s < state.members.launch.idle_until_s:
        return []
    # In case they are too few.
    state.members.launch.idle_until_s = now_s + max(state.config.idle_grace_s, 1.0)
    # A spare that waits before init() is no further than a rank that is still preparing its data.
    return in_rank_order(state, [spare for spare in spares if spare.readiness != BEFORE_INIT])
