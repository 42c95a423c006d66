"""Choose the agent that accesses the checkpoint directory, and keep the progress there up to date."""

from __future__ import annotations

from keepstep.core.actions import RecordProgress
from keepstep.core.checkpoints.types import CheckpointSpec
from keepstep.core.state.job_state import JobState
from keepstep.core.state.nodes import AgentConnectionState

PROGRESS_INTERVAL_S = 2.0
IDLE_INTERVAL_S = 10.0  # the file also records until when the job ran
REPEAT_S = 5.0  # a request to an agent is lost if its connection breaks


def settings(state: JobState) -> CheckpointSpec:
    """Return the settings of a job that saves checkpoints."""
    assert state.config.checkpoints is not None
    return state.config.checkpoints


def directory_node(state: JobState) -> str:
    """Return a connected node, or "". It changes rarely, because one agent executes its requests in order."""
    checkpoints = state.checkpoints
    known = state.nodes.get(checkpoints.node)
    if (
        known is None
        or known.link is not AgentConnectionState.CONNECTED
        or known.name in state.members.spare_nodes
    ):
        spare_nodes, running = state.members.spare_nodes, state.member_nodes()
        usable = (
            name
            for name, node in state.nodes.items()
            if node.link is AgentConnectionState.CONNECTED and (name in running or name not in spare_nodes)
        )
        checkpoints.node = next(usable, "")
    return checkpoints.node


def record_progress(state: JobState, now_s: float) -> None:
    """Store the committed steps every few seconds, so that the next run can count those that it lost."""
    due_s = progress_deadline_s(state)
    if due_s is not None and now_s >= due_s and (node := directory_node(state)):
        progress = state.checkpoints.progress(state.config.job, state.progress.published, "running", now_s)
        state.actions.append(RecordProgress(node=node, progress=progress))


def progress_deadline_s(state: JobState) -> float | None:
    """Return when the progress should be stored, or None while it is unknown."""
    checkpoints = state.checkpoints
    if checkpoints.loading is not None or not checkpoints.node:
        return None
    if state.progress.published_before is not None and state.progress.published <= state.setup_steps:
        return None  # a restarted controller has yet to learn the step
    if checkpoints.recorded_s is None:
        return 0.0
    changed = state.progress.published != checkpoints.recorded_step
    return checkpoints.recorded_s + (PROGRESS_INTERVAL_S if changed else IDLE_INTERVAL_S)
