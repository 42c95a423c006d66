"""Save the last committed step and restart a running job on fewer or more nodes.

To shrink, the survivors make an emergency save. To grow, all ranks save and pause as for a stop. That job is healthy,
so it grows only once the checkpoint is committed: after any failure the ranks are released and train on.
"""

from __future__ import annotations

from keepstep.core.actions import ContinueTraining
from keepstep.core.events import CheckpointStarted
from keepstep.core.job.checkpointing.directory import settings
from keepstep.core.job.checkpointing.last_save import save_to_shrink
from keepstep.core.job.checkpointing.saving import request_save, why_cannot_save
from keepstep.core.job.launch.sizes import (
    describe_size,
    has_waited_for_nodes,
    largest_size,
    shortage_deadline_s,
    smaller_size,
)
from keepstep.core.job.startup import advance_startup, restart_with_size
from keepstep.core.launch import MODEL_AWARE
from keepstep.core.state.incident import RESIZE
from keepstep.core.state.job_state import JobState
from keepstep.core.state.lifecycle import JobPhase
from keepstep.core.state.resizing import GrowthSave
from keepstep.exit_codes import EXIT_USAGE

# Each attempt to grow within this window doubles the wait before the next, so a flapping node costs little.
GROWTH_WINDOW_S = 24 * 3600.0
MAX_GROWTH_WAIT_S = 3600.0


def advance_resize(state: JobState, now_s: float) -> None:
    """Restart once a save for a resize is over, and grow when it is time. It runs after every event."""
    config, last = state.config, state.checkpoints.last
    if not config.min_nodes or state.phase is JobPhase.OVER:
        return
    is_model_aware = config.expects_init or state.members.launch.mode == MODEL_AWARE
    if config.checkpoints is None and (
        is_model_aware or (state.progress.setup_over and not state.transparent)
    ):
        reason = (
            f"--nnodes {config.min_nodes}:{config.nodes} needs --checkpoint-dir in model-aware mode: "
            "a checkpoint carries the state to the new ranks"
        )
        state.end(EXIT_USAGE, reason, now_s, by="usage")
    elif last is not None and last.shrinks and last.outcome:
        state.checkpoints.clear_last_save()
        if not (state.lifecycle.ending or state.lifecycle.restarting or state.lifecycle.finishing):
            _restart(state, last.reason, now_s)
    elif state.resize.save is not None:
        _advance_growth_save(state, state.resize.save, now_s)
    else:
        _grow_if_due(state, now_s)


def resize_deadlines(state: JobState, now_s: float) -> list[float]:
    """Return when a wait for nodes or for a save ends."""
    resize, deadlines = state.resize, [shortage_deadline_s(state)]
    if resize.save is not None:
        deadlines.append(resize.save.began_s + settings(state).timeout_s)
    elif resize.larger is not None:
        deadlines.append(resize.larger[1] + _growth_wait_s(state))
    return [due_s for due_s in deadlines if due_s is not None and due_s > now_s]


def _restart(state: JobState, reason: str, now_s: float, grace_s: float = 0.0) -> None:
    """Restart on the nodes that there are now, which may have changed during the save."""
    restart_with_size(state, largest_size(state) or state.config.world_size, reason, now_s, grace_s)
    advance_startup(state, now_s)


def shrink_if_due(state: JobState, vacant: str, now_s: float) -> bool:
    """Begin to shrink if the `vacant` ranks have had no slots for long enough. Returns whether it has begun."""
    if not has_waited_for_nodes(state, smaller_size(state), now_s):
        return False
    reason = f"no node has arrived for {vacant}"
    if not save_to_shrink(state, reason, now_s):
        _restart(state, reason, now_s)
    return True


def _is_training(state: JobState) -> bool:
    """Return whether all ranks train, with no recovery, migration or stop under way."""
    ends = state.phase.is_past_training or state.checkpoints.last
    recovers = state.incident or state.recovery.failure_report or state.gone() or state.node_health.absent
    return state.progress.setup_over and not (ends or recovers)


def _growth_wait_s(state: JobState) -> float:
    wait_s = state.config.resize_wait_s
    return max(wait_s, min(wait_s * 2.0 ** len(state.resize.growths_s), MAX_GROWTH_WAIT_S))


def _grow_if_due(state: JobState, now_s: float) -> None:
    config, resize = state.config, state.resize
    has_room = min(config.nodes, len(state.members.slots)) * config.ranks_per_node > config.world_size
    if not has_room or not state.progress.setup_over or (size := largest_size(state)) <= config.world_size:
        resize.larger = None
        return
    if resize.larger is None or resize.larger[0] != size:
        resize.larger = (size, now_s)
        resize.growths_s = [at_s for at_s in resize.growths_s if now_s < at_s + GROWTH_WINDOW_S]
        state.log(
            f"the job will grow to {describe_size(state, size)} if they stay for {_growth_wait_s(state):g} s"
        )
    if now_s < resize.larger[1] + _growth_wait_s(state) or not _is_training(state):
        return
    resize.larger = None
    resize.growths_s.append(now_s)
    if config.checkpoints is None:
        _grow(state, now_s, now_s)
    elif why := why_cannot_save(state):
        state.log(f"the job does not grow, because it cannot be saved: {why}", "warning")
    else:
        assert state.newest is not None
        resize.save = GrowthSave(generation=state.newest.number, began_s=now_s)
        request_save(state, now_s, stop=True, grows=True)


def _grow(state: JobState, began_s: float, now_s: float) -> None:
    reason, config = "more nodes have joined", state.config
    state.open_incident(RESIZE, reason, now_s, began_s, None)
    # As under torchrun, an unmodified script gets SIGTERM, on which it may save its own checkpoint.
    grace_s = min(config.stop_grace_s, config.spare_timeout_s / 2) if state.transparent else 0.0
    _restart(state, reason, now_s, grace_s)


def _advance_growth_save(state: JobState, growth: GrowthSave, now_s: float) -> None:
    checkpoints = state.checkpoints
    save, is_committed = checkpoints.saves.get(growth.name), checkpoints.closed.get(growth.name)
    assert state.newest is not None
    if not _is_training(state) or state.newest.number != growth.generation:
        _cancel_growth(state, growth, "training was interrupted")
    elif largest_size(state) <= state.config.world_size:
        _cancel_growth(state, growth, "a node has become unavailable")
    elif is_committed:
        _grow(state, growth.began_s, now_s)
    elif is_committed is False or (save is not None and save.error):
        _cancel_growth(state, growth, "the save failed")
    elif now_s >= growth.began_s + settings(state).timeout_s:
        _cancel_growth(state, growth, "no checkpoint was complete within --checkpoint-timeout")
    elif not growth.name:
        request_save(state, now_s, stop=True, grows=True)


def _cancel_growth(state: JobState, growth: GrowthSave, why: str) -> None:
    state.resize.save = None
    state.checkpoints.clear_request()
    state.log(f"the job does not grow now: {why}", "warning")
    if growth.name:
        _release(state, growth.name)


def growth_save_started(state: JobState, event: CheckpointStarted) -> None:
    """Note that the ranks have paused to grow, and release them if that is no longer planned."""
    growth = state.resize.save
    state.checkpoints.set_trigger(event.name, RESIZE)
    if event.name == state.resize.released:
        return  # resent by its agent
    if growth is None:
        _release(state, event.name)
    else:
        growth.name = event.name
        state.checkpoints.clear_request()


def _release(state: JobState, name: str) -> None:
    state.resize.released = name
    state.actions.extend(ContinueTraining(worker=number, name=name) for number in state.member_ranks)
