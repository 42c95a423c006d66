"""Learn a job's mode from the first worker whose script calls `keepstep.init()` or `init_process_group`."""

from __future__ import annotations

from keepstep.core.events import ModeChosen
from keepstep.core.job.launch.fallback import restart_unprotected
from keepstep.core.job.waiting import refill_later
from keepstep.core.state.job_state import JobState
from keepstep.exit_codes import EXIT_USAGE


def mode_chosen(state: JobState, event: ModeChosen, now_s: float) -> None:
    """Record the mode. All workers must choose the same one."""
    launch = state.members.launch
    if event.worker not in state.members.workers or event.mode == launch.mode:
        return
    if launch.obstacle:
        # Other ranks have gone on without protection. A spare that is being killed does not matter to them.
        if state.members.workers[event.worker].active and not launch.runs_only_script:
            state.log(
                "only some ranks could be protected: restarting all of them without protection", "warning"
            )
            restart_unprotected(state, now_s)
        return
    if launch.mode:
        reason = (
            "some workers call keepstep.init() and others call init_process_group: "
            "every rank must make the same call"
        )
        state.end(EXIT_USAGE, reason, now_s, by="usage")
        return
    set_mode(state, event.mode, now_s)


def set_mode(state: JobState, mode: str, now_s: float) -> None:
    """Record the mode of a job that has none yet."""
    launch = state.members.launch
    launch.mode, launch.init_called = mode, True
    drills = {"drill_interval_s": state.config.drill_interval_s} if state.transparent else {}
    state.persist("note", {"about": "mode", "mode": mode, **drills})
    if state.transparent:
        state.log(
            "transparent mode: the script calls init_process_group, and is protected at each optimizer.step()"
        )
        if state.config.min_nodes:
            state.log(
                "when the number of nodes changes, the script restarts and must load its own checkpoint, as "
                "under torchrun: the steps since that checkpoint are lost",
                "warning",
            )
    elif not state.config.expects_init:
        state.log("model-aware mode: the script calls keepstep.init()")
    if state.config.transparent and not state.lifecycle.restarting:  # spares were waiting for the mode
        refill_later(state, now_s)
